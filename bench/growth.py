"""`python -m bench.growth`: measure how the costs grow with the number of components and of nodes.

Exit code 0: no cost of a node grows faster than linearly, the status of a large cluster is fast, and an idle cluster
writes only the nodes' own keys. 1: a limit is exceeded, or could not be checked. 2: wrong usage.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import resource
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.growth_clusters import (
    STAGES,
    STATUS_STAGES,
    create_reconcile,
    create_routing,
    create_update,
    make,
    measure_keys,
)
from bench.growth_files import SHAPES, WORK, Work
from bench.growth_real import cluster, processes, repeated
from bench.growth_status import list_idle_writes, measure_status
from bench.slopes import steepest
from yrnode.node.coordination.node_registrar import (
    MIN_REPUBLISH_PERIOD_S,
    MIN_TEXT_PERIOD_S,
    REPUBLISH_PERIOD_PER_NODE_S,
)

COMPONENTS = (1, 10, 50, 100, 200, 500)
NODES = (8, 64, 256, 1024, 4096)
PROCESSES = (1, 10, 50, 100, 200, 300)
FILE_NODES = (80, 800)
RENDER_STEEPEST = round(math.log10(12), 2)
"""Ten times as many nodes may take twelve times as long."""
FILE_ROUNDS = 2
REAL_NODES = (8, 16, 32, 64, 128, 256)
QUIET_S = 10.0
STEEPEST = 1.25
"""Linear growth is 1, plus the effects of caches and of garbage collection in a larger heap. Quadratic growth is
2."""
CONSTANT = 0.15
PLAUSIBLE = (0.5, 20.0)
"""Requests per second of an idle node, for its lease and watches. If nothing is measured, the value is 0."""
SQUARE = 4.0
"""With twice as many nodes, each of them reads twice as many updates."""
STATUS_NODES = 256
STATUS_LIMITS_S = {"GET /status": 0.3, "yrnode status": 1.0}
"""Of the CPU time. The elapsed time includes the load of other programs, and is only reported."""

Table = list[dict[str, Any]]


def timed(what: str, sizes: Sequence[int], work: Callable[[int], Callable[[], object]]) -> dict[str, Any]:
    """A row with the CPU milliseconds by size."""
    return _row(what, "ms", {n: 1000 * repeated(work(n)) for n in sizes})


def _row(what: str, unit: str, by_size: Mapping[int, float], limit: float | None = STEEPEST) -> dict[str, Any]:
    """`limit`: the highest exponent that passes; None: only reported."""
    points = [(float(n), value) for n, value in by_size.items() if value > 0]
    found = round(steepest(points), 2) if len(points) > 1 else None
    good = None if limit is None or found is None else found <= limit
    return {"what": what, "unit": unit, "by_size": dict(by_size), "exponent": found, "limit": limit, "good": good}


def measure_state(nodes: int) -> float:
    """The memory that the state of one node uses."""
    tracemalloc.start()
    # The reference keeps it in memory until it is measured.
    state = make("quiet", nodes=nodes)
    size = tracemalloc.get_traced_memory()[0]
    del state
    tracemalloc.stop()
    return size


def decisions() -> Table:
    """The decisions of one node, without their effects."""
    rows = [
        timed(f"a reconcile, {stage}", COMPONENTS, lambda n, stage=stage: create_reconcile(make(stage, ranks=n)))  # type: ignore[misc]
        for stage in STAGES
    ]
    return [{**row, "with": "components"} for row in rows]


def decisions_of_nodes() -> Table:
    rows = [
        timed(f"a reconcile, {stage}", NODES, lambda n, stage=stage: create_reconcile(make(stage, nodes=n)))  # type: ignore[misc]
        for stage in STAGES
    ]
    # The time for each report doubles among thousands of nodes. tests/bench limits the number of operations instead.
    rows[STAGES.index("incident")] |= {"limit": None, "good": None}
    rows.append(timed("an update of another node", NODES, lambda n: create_update(make("quiet", nodes=n))))
    rows.append(timed("the backends of the router", NODES, lambda n: create_routing(make("quiet", nodes=n))))
    rows.append(_row("the state of a node in memory", "KiB", {n: measure_state(n) / 1024 for n in NODES}))
    rows.append(_row("all keys in etcd", "KiB", {n: measure_keys(make("quiet", nodes=n)) / 1024 for n in NODES}))
    return [{**row, "with": "simulated nodes"} for row in rows]


def of_files() -> Table:
    """The commands that read a cluster file."""
    rows = []
    for command, create in WORK.items():
        for shape in SHAPES:
            with tempfile.TemporaryDirectory() as directory:
                work = {n: create(n, shape, Path(tempfile.mkdtemp(dir=directory))) for n in FILE_NODES}
                rounds = [{n: _time_calls(work[n], max(work) // n) for n in work} for _ in range(FILE_ROUNDS)]
            by_size = {n: 1000 * min(times[n] for times in rounds) for n in work}
            rows.append(
                _row(f"{command}, {shape}", "ms", by_size, RENDER_STEEPEST if "render" in command else STEEPEST)
            )
    return [{**row, "with": "nodes in the cluster file"} for row in rows]


def _time_calls(work: Work, count: int) -> float:
    """The mean CPU seconds. A small size needs many calls: a single one may fall into a moment without other load."""
    began = time.process_time()
    for _ in range(count):
        work()
    return (time.process_time() - began) / count


def of_processes() -> Table:
    found = {n: asyncio.run(processes(n)) for n in PROCESSES}

    def row(what: str, key: str, limit: float | None) -> dict[str, Any]:
        return _row(what, "ms", {n: 1000 * r[key] for n, r in found.items()}, limit)

    rows = [
        row("a start, CPU", "start_cpu", STEEPEST),
        row("listing the processes of a child, CPU", "look_cpu", STEEPEST),
        row("monitoring all children, CPU per second", "idle_cpu_share", None),
        # Not limited, because the load of other programs is included.
        row("detecting an exit, median", "death_seen", None),
    ]
    return [{**row, "with": "real processes"} for row in rows]


def of_nodes(until: float, sizes: Sequence[int]) -> tuple[Table, list[str]]:
    """Return the rows and notes on exceeded limits. Sizes that would not finish in time are omitted."""
    found: dict[int, dict[str, Any]] = {}
    notes, took = [], 0.0
    for n in sizes:
        left = until - time.monotonic()
        if left < (SQUARE * max(0.0, took - QUIET_S) + QUIET_S if took else 30.0):
            notes.append(f"omitted for lack of time: {n} real nodes")
            break
        began = time.monotonic()
        one = cluster(n, QUIET_S, max(30.0, left - QUIET_S))
        took = time.monotonic() - began
        if one is None:
            notes.append(f"omitted: {n} real nodes were not idle in time")
            break
        _log(f"{n} real nodes: {took:.0f} s")
        found[n] = one
        most = n * (1 + QUIET_S / max(MIN_REPUBLISH_PERIOD_S, REPUBLISH_PERIOD_PER_NODE_S * n))
        if one["other_writes"]:
            notes.append(
                f"FAILED: {n} idle nodes wrote {len(one['other_writes'])} keys: {str(one['other_writes'])[:200]}"
            )
        if not PLAUSIBLE[0] <= one["requests_per_node_s"] <= PLAUSIBLE[1]:
            notes.append(f"FAILED: {one['requests_per_node_s']:.2f} requests per second by one of {n} idle nodes")
        if one["puts"] > most:
            notes.append(f"FAILED: {n} idle nodes wrote {one['puts']} keys, the limit is {most:.0f}")
    by = {key: {n: r[key] for n, r in found.items()} for key in next(iter(found.values()), {})}
    if not by:
        return [], [*notes, "FAILED: no result for real nodes"]
    rows = [
        _row("requests of an idle node, per second", "", by["requests_per_node_s"], CONSTANT),
        _row("writes of an idle cluster, per second", "", by["puts_per_s"], None),
        _row("CPU of etcd per idle node, ms per second", "", _times(by["etcd_cpu_per_node"], 1000), None),
        _row("CPU of an idle node, ms per second", "", _times(by["node_cpu"], 1000), None),
        _row("memory of etcd", "MiB", _times(by["etcd_bytes"], 2**-20)),
        _row("restart of a group on all nodes: CPU of a node", "ms", _times(by["restart_node_cpu"], 1000)),
        _row(
            "restart of a group on all nodes: until the last has stopped", "ms", _times(by["last_stop_s"], 1000), None
        ),
    ]
    return [{**row, "with": "real nodes, one etcd"} for row in rows], notes


def check_status() -> list[str]:
    """Return one note for each measurement."""
    results = {}
    for stage in STATUS_STAGES:
        for client, (cpu_s, elapsed_s) in measure_status(stage, STATUS_NODES).items():
            limit_s = STATUS_LIMITS_S[client]
            times = f"{cpu_s:.3f} s of CPU (limit {limit_s:g} s), {elapsed_s:.3f} s elapsed"
            results[f"{client}, {STATUS_NODES} nodes, {stage}: {times}"] = cpu_s < limit_s
    keys = list_idle_writes(MIN_TEXT_PERIOD_S + 2)
    results[f"keys that an idle daemon has written: {', '.join(keys) or 'none'}"] = not keys
    return [note if is_good else f"FAILED: {note}" for note, is_good in results.items()]


def list_unchecked(rows: Table) -> list[str]:
    """The rows with a limit but fewer than two sizes."""
    return [r["what"] for r in rows if r["limit"] is not None and r["good"] is None]


def _times(values: Mapping[int, float], factor: float) -> dict[int, float]:
    return {n: factor * v for n, v in values.items()}


def text(rows: Table) -> str:
    """One table for each kind of size."""
    lines = []
    for kind in dict.fromkeys(r["with"] for r in rows):
        of_it = [r for r in rows if r["with"] == kind]
        sizes = sorted({n for r in of_it for n in r["by_size"]})
        lines += ["", f"| {kind} | {' | '.join(map(str, sizes))} | grows as n^ | |", "|---" * (len(sizes) + 3) + "|"]
        lines += [_line(r, sizes) for r in of_it]
    return "\n".join(lines[1:])


def _line(r: dict[str, Any], sizes: Sequence[int]) -> str:
    cells = [f"{r['by_size'][n]:.3g}" if n in r["by_size"] else "" for n in sizes]
    cells.append("" if r["exponent"] is None else str(r["exponent"]))
    cells.append("" if r["good"] is None else f"{'≤' if r['good'] else 'FAILED: >'} {r['limit']:g}")
    return f"| {r['what']}{', ' + r['unit'] if r['unit'] else ''} | {' | '.join(cells)} |"


def _log(words: str) -> None:
    print(words, file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.growth", description=__doc__)
    parser.add_argument(
        "--seconds", type=float, default=900.0, help="maximum duration; larger sizes are omitted if necessary (900)"
    )
    parser.add_argument(
        "--nodes",
        type=int,
        nargs="+",
        default=REAL_NODES,
        metavar="N",
        help="numbers of real nodes; a single one is not checked",
    )
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    if args.seconds <= 0:
        parser.error("--seconds must be greater than 0")
    if min(args.nodes) < 2:
        parser.error("--nodes must be at least 2")
    until = time.monotonic() + args.seconds
    # Each node needs several connections, and one process runs a hundred nodes.
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    rows: Table = []
    parts = {"components": decisions, "nodes": decisions_of_nodes, "files": of_files, "processes": of_processes}
    for name, part in parts.items():
        _log(f"{name} …")
        rows += part()
    _log("status …")
    status_notes = check_status()
    _log("real nodes …")
    more, notes = of_nodes(until, args.nodes)
    rows += more
    notes += status_notes
    broken = [r["what"] for r in rows if r["good"] is False] + [n for n in notes if n.startswith("FAILED")]
    if len(args.nodes) > 1:
        broken += [f"{what} (not checked)" for what in list_unchecked(rows)]
    print(text(rows), *notes, sep="\n")
    print(f"FAILED: {', '.join(broken)}" if broken else "all within their limits")
    if args.json:
        args.json.write_text(json.dumps({"rows": rows, "notes": notes, "broken": broken}, indent=1))
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
