"""`yrnode drill` injects a fault into a running node, and reports what happened."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.waiting import scale
from yrnode.explain.status.restart_timing import COMPONENT_PHASES, GROUP_PHASES

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.policy.cluster.cluster_sync.RESTORE_PERIOD_S": 3.0}),
]
RANKS = ["rank/serve/0", "rank/serve/1"]


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(cache=True), ready=True) as node:
        yield node


def drill(node: RunningNode, *words: str) -> dict[str, Any]:
    node.wait_ready()
    done = node.cli("drill", *words, "--yes", "--timeout", "90s", "-o", "json", timeout=110)
    result = json.loads(done.stdout)
    print(
        f"\n{result['drill']} {result['target']}: detected after {result['detected_ms']} ms, "
        f"ready after {result['recovered_ms']} ms"
    )
    assert (done.returncode == 0) is result["passed"]
    return result


@pytest.mark.parametrize(
    ("words", "restarted"),
    [
        (("kill", "rank/serve/1"), RANKS),
        (("freeze", "worker"), ["worker"]),
        (("etcd-empty",), ["etcd", "coordinator", "worker"]),
    ],
    ids="-".join,
)
def test_a_fault_is_detected_and_healed_without_other_restarts(
    node: RunningNode, words: tuple[str, ...], restarted: list[str]
) -> None:
    node.wait_ready()
    before = recoveries(node)
    result = drill(node, *words)
    assert result["passed"], result
    assert result["restarted"] == restarted
    assert 0 <= result["detected_ms"] <= result["recovered_ms"]
    groups = {"rank/serve/0": "serve", "etcd coordinator worker": "cache"}
    of = groups.get(restarted[0]) or groups.get(" ".join(restarted)) or restarted[0]
    phases = ("detected", *(GROUP_PHASES if of in groups.values() else COMPONENT_PHASES))

    def since() -> list[tuple[float, float]]:
        now = recoveries(node)
        pairs = [(now.get((of, p), (0.0, 0.0)), before.get((of, p), (0.0, 0.0))) for p in phases]
        return [(a[0] - b[0], a[1] - b[1]) for a, b in pairs]

    node.wait("every phase", lambda: all(count == 1 for count, _ in since()))
    took = [seconds for _, seconds in since()]
    print(f"  {of}: {', '.join(f'{p} {s:.3f} s' for p, s in zip(phases, took, strict=True))}")
    assert took == sorted(took)
    assert took[-1] <= result["recovered_ms"] / 1000 + 2
    status = node.status()
    assert status["groups"]["serve"]["failures"] == 0, "an injected failure does not count"
    assert all(component["last_failure"] is None for component in status["components"].values())
    if of == "cache":
        assert "etcd" in node.get_restart_cause("cache")
        assert node.component("worker")["checks"]["registration"]["status"] == "ok"
        assert node.cli("verify").returncode == 0


def recoveries(node: RunningNode) -> dict[tuple[str, str], tuple[float, float]]:
    """The number of recoveries and their total seconds, by group or component and phase."""
    found: dict[tuple[str, str], tuple[float, float]] = {}
    for family in text_string_to_metric_families(node.get("/metrics")[1]):
        values = {
            (s.labels["group"] or s.labels["component"], s.labels["phase"], s.name): s.value
            for s in family.samples
            if family.name == "yrnode_recovery_seconds" and not s.name.endswith("_bucket")
        }
        found |= {
            (of, p): (count, values[of, p, f"{family.name}_sum"])
            for (of, p, name), count in values.items()
            if name.endswith("_count")
        }
    return found


def test_a_drill_that_does_not_fit_is_rejected(node: RunningNode) -> None:
    node.wait_ready()
    for words in (("hang", "etcd"), ("etcd-empty", "worker"), ("kill", "nothing"), ("explode", "etcd"), ("kill",)):
        done = node.cli("drill", *words)
        assert done.returncode == 2, done
        assert len(done.stderr.strip().splitlines()) == 1
    assert node.status()["ready"]


def test_a_killed_daemon_that_is_not_restarted_is_reported(node: RunningNode) -> None:
    node.wait_ready()
    before = node.pids()
    done = node.cli("drill", "daemon-kill", "--yes", "--reason", "a test", "--timeout", "2s", "-o", "json")
    result = json.loads(done.stdout)
    assert not result["passed"]
    assert "yrnode" in result["reason"]
    assert node.process.wait(scale(30)) == -signal.SIGKILL
    node.start()
    node.wait_ready()
    assert node.pids() == before
    (message,) = [e["message"] for e in node.events() if e["type"] == "drill" and e["target"] == "yrnode"]
    assert "daemon-kill" in message
    assert message.endswith(": a test")


def test_yrnode_can_stop_during_an_etcd_drill_and_starts_completely_again(node: RunningNode) -> None:
    node.wait_ready()
    with ThreadPoolExecutor(1) as pool:
        drilling = pool.submit(node.cli, "drill", "etcd-down", "--yes", "--timeout", "20s", timeout=60)
        node.wait("etcd away", lambda: node.component("etcd").get("state") == "stopped")
        # Any request saves all of them.
        assert node.cli("restart", "rank/serve/0", "--yes").returncode == 0
        assert "etcd" not in json.loads((node.home / "operator-requests.json").read_text())["stopped_components"]
        assert json.loads(node.cli("stop", "etcd", "--dry-run", "-o", "json").stdout)["components"] == ["etcd"]
        assert node.stop(60) == 0
        assert drilling.result().returncode == 1
    assert node.left() == []
    node.start()
    node.wait_ready()
