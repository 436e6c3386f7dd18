"""The performance targets of yrnode: name, unit, target, and the statistic that is compared with it."""

from __future__ import annotations

from dataclasses import dataclass

SHARES = {"p50": 0.5, "p99": 0.99, "worst": 1.0}


@dataclass(frozen=True)
class Line:
    """`target` None: only reported. `inclusive`: a value equal to the target passes."""

    name: str
    description: str
    unit: str
    target: float | None
    stat: str = "worst"
    inclusive: bool = False

    @property
    def share(self) -> float:
        return SHARES[self.stat]


CONTRACT = (
    Line("child-death-seen", "child killed until detected by the reconcile loop, 3 children", "ms", None, "p99"),
    Line("adopted-death-seen", "adopted child killed until detected, 3 children", "ms", None, "p99"),
    Line("respawn", "child killed until its replacement runs, 3 children", "ms", None, "p50"),
    Line("worker-freeze-seen", "frozen worker detected", "s", 5),
    Line("engine-freeze-seen", "frozen engine detected", "s", 60),
    Line("false-alarms", "false alarms in an hour on a saturated host", "count", 0, inclusive=True),
    Line("group-stop-8", "restart of a group until the last of 8 nodes stops its ranks", "ms", None, "p99"),
    Line("group-stop-256", "restart of a group until the last of 256 nodes stops its ranks", "ms", None, "p99"),
    Line("go-8", "all nodes clean until all start their ranks, 8 nodes", "ms", None, "p99"),
    Line("node-loss-seen", "node killed until detected by the others, lease 5 s", "s", 6, inclusive=True),
    Line("livez", "GET /livez", "ms", None, "p99"),
    Line("metrics", "GET /metrics with 16 ranks", "ms", None, "p99"),
    Line("idle-rss", "resident memory of the daemon: etcd, worker, 2 ranks", "MiB", None),
    Line("idle-cpu", "CPU of the daemon: etcd, worker, 2 ranks, 1 s checks", "% of a core", None),
    Line("cold-start", "yrnode run until /livez returns 200", "s", None, "p50"),
    Line("apply", "yrnode apply until all of 8 nodes have accepted the revision", "s", 3),
)
"""The main rows. Only a time that a user feels has a target. The others are compared with peers in the same run."""

VARIANTS = (
    Line("child-death-seen-100", "the same, 100 children", "ms", None, "p99"),
    Line("adopted-death-seen-100", "the same, 100 children", "ms", None, "p99"),
    Line("respawn-100", "the same, 100 children", "ms", None, "p50"),
    Line("respawn-adopted", "adopted child killed until its replacement runs, 3 children", "ms", None, "p50"),
    Line("respawn-adopted-100", "the same, 100 children", "ms", None, "p50"),
    Line("group-stop-64", "restart of a group until the last of 64 nodes stops its ranks", "ms", None, "p99"),
    Line("apply-256", "yrnode apply until all of 256 nodes have accepted the revision", "s", 10),
    Line("engine-freeze-seen-spinning", "spinning engine detected, after its stall_timeout", "s", None),
    Line("metrics-cpu", "CPU of the daemon for each of these scrapes, with its other work", "ms", None),
    Line("help", "yrnode --help", "ms", 150, "p50"),
    Line("probe", "yrnode probe live", "ms", 300, "p50"),
    Line("init-rss", "resident memory of the init of yrnode run --init", "MiB", None),
    Line("flood-status", "yrnode status while the API is flooded", "ms", 2000),
    Line("flood-rss", "growth of the daemon's resident memory by that flood", "MiB", None),
)
"""The same with more children or nodes, and secondary rows."""

LINES = {line.name: line for line in (*CONTRACT, *VARIANTS)}

SERVE_AGAIN = {
    name: Line(name, description, unit, target, stat, inclusive=True)
    for name, description, unit, target, stat in (
        ("serve-again-killed", "engine killed until both ranks answer", "x bare start", 1.1, "p50"),
        ("serve-again-standby", "the same with a standby interpreter", "x bare start", 0.85, "p50"),
        ("serve-again-hang", "hang detected until all processes of the group are gone", "s", 1, "worst"),
        ("serve-again-weights", "loading 4 GB of weights that are not in the page cache", "s", None, "p50"),
        (
            "serve-again-weights-touched",
            "the same into memory that was written before, as on a device",
            "s",
            None,
            "p50",
        ),
        ("serve-again-compile", "compilations of the second start, in a new container", "count", 0, "worst"),
        ("serve-again-retry", "exception on all ranks until they answer, in the same processes", "s", 2, "worst"),
        ("serve-again-scale-down", "rank lost until the others answer, without the engine's time", "s", 2, "worst"),
        ("serve-again-ascend-killed", "engine of vllm-ascend killed until it answers", "x bare start", 1.0, "p50"),
        ("serve-again-ascend-standby", "the same with a standby", "x bare start", 0.3, "p50"),
        ("serve-again-ascend-fork", "the same with a standby and forked workers", "x bare start", 0.1, "p50"),
        ("serve-again-shm", "files left in /dev/shm after each of these", "count", 0, "worst"),
    )
}
"""The rows of bench/serve_again/. They need a real vLLM, so a plain `make bench` omits them."""


def select_rows(only: str) -> set[str]:
    """All names, or those between the commas with their variants. KeyError for an unknown name."""
    names = {LINES[name].name for name in only.split(",")} if only else set(LINES)
    prefixes = tuple(f"{name}-" for name in names)
    return names | {line.name for line in VARIANTS if line.name.startswith(prefixes)}
