"""Restarts after a killed engine, beside a bare start.

Each round has one bare start among the restarts, whose order alternates. The other nodes are idle meanwhile.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import statistics
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from bench.serve_again.bare_start import Times, measure_bare_start, wait_for_answers
from tests.support import vllm
from tests.support.cluster_file import ClusterFile
from tests.support.keys import reset_failures
from yrnode.cli.table import format_table
from yrnode.model.rank_start import StartPhase
from yrnode.process.process_table import ProcessInfo, is_running
from yrnode.programs.vllm.checks.engine_processes import TITLE

BARE = "bare start"
PLAIN = "restart"
"""The one without a standby, whose ranks the bare start copies."""
PHASES = ("detect", "stop", "clean", *(phase.value for phase in StartPhase), "total")


class Restart(NamedTuple):
    file: ClusterFile
    target: float
    """As a share of the bare start."""


def compare_starts(restarts: Mapping[str, Restart], rounds: int) -> list[str]:
    """Return the lines of a table."""
    times: dict[str, list[Times]] = {name: [] for name in (BARE, *restarts)}
    with contextlib.ExitStack() as stack:
        nodes = {name: stack.enter_context(vllm.running(restart.file)) for name, restart in restarts.items()}
        for number in range(rounds):
            for name in reversed(times) if number % 2 else times:
                for other in nodes.keys() - {PLAIN}:
                    _wait_for_standbys(nodes[other])
                if name == BARE:
                    times[name].append(measure_bare_start(list(_list_ranks(nodes[PLAIN]).values())))
                else:
                    times[name].append(_measure_kill(nodes[name]))
    return _format_times(times, restarts)


def _list_ranks(node: vllm.RealNode) -> dict[str, int]:
    """Return the PIDs by name, in rank order."""
    return {name: pid for name, pid in sorted(node.pids().items()) if name.startswith("rank/")}


def _wait_for_standbys(node: vllm.RealNode) -> None:
    """Also before the other measurements, which their imports would slow."""

    def are_waiting() -> bool:
        standbys = (node.component(rank).get("standby") or {} for rank in _list_ranks(node))
        return all(standby.get("state") == "waiting" for standby in standbys)

    node.wait("standbys", are_waiting, vllm.READY_S)


def _format_times(times: Mapping[str, Sequence[Times]], restarts: Mapping[str, Restart]) -> list[str]:
    """The medians of the rounds. The phases are those of rank 0, in seconds."""

    def compute_share(runs: Sequence[Times]) -> float:
        return statistics.median(run["total"] / bare["total"] for run, bare in zip(runs, times[BARE], strict=True))

    rows = [
        (phase, *(f"{statistics.median(run.get(phase, 0.0) for run in runs):.1f}" for runs in times.values()))
        for phase in PHASES
    ]
    rows.append(("share", *(f"{compute_share(runs):.2f}" for runs in times.values())))
    rows.append(("target", "", *(f"{restart.target:.2f}" for restart in restarts.values())))
    return list(format_table(("phase", *times), rows))


def _prepare_fault(node: vllm.RealNode) -> tuple[list[str], list[ProcessInfo], int]:
    """Return the URLs of the ranks, their processes, and the PID of one engine. The fault will have no backoff."""
    node.wait("the end of the incident", lambda: node.status().get("incidents") == [])
    ranks = _list_ranks(node)
    node.wait("all processes", lambda: all(_has_found_engines(node, rank) for rank in ranks))
    reset_failures(node)
    leaders = set(ranks.values())
    processes = [process for leader in leaders for process in vllm.session(leader)]
    return [vllm.url(node, rank) for rank in ranks], processes, vllm.member(node, max(ranks), "EngineCor").pid


def _has_found_engines(node: vllm.RealNode, rank: str) -> bool:
    engines = [process for process in vllm.session(node.pids()[rank]) if process.comm.startswith(TITLE)]
    return all(f"(pid {process.pid})" in vllm.check(node, rank, "processes")[1] for process in engines)


def _wait_until_gone(node: vllm.RealNode, processes: Sequence[ProcessInfo]) -> float:
    node.wait("end of the old processes", lambda: not any(map(is_running, processes)), vllm.READY_S)
    return time.time()


def _find_first_event(node: vllm.RealNode, since: float, *types: str) -> float | None:
    return min((e["at"] for e in node.events() if e["type"] in types and e["at"] >= since), default=None)


def _wait_for_restart(node: vllm.RealNode, since: float) -> tuple[float, float]:
    """Return when the fault was detected, and when the new ranks were launched."""
    launched_at = node.wait("the start", lambda: _find_first_event(node, since, "starting"))
    return _find_first_event(node, since, "stopping", "group-restarting") or since, launched_at


def _measure_kill(node: vllm.RealNode) -> Times:
    urls, processes, engine = _prepare_fault(node)
    killed_at = time.time()
    os.kill(engine, signal.SIGKILL)
    gone_at = _wait_until_gone(node, processes)
    total_s = wait_for_answers(urls) - killed_at
    node.wait_ready(vllm.READY_S)
    detected_at, launched_at = _wait_for_restart(node, killed_at)
    gone_at = min(gone_at, launched_at)
    times = {"detect": detected_at - killed_at, "stop": gone_at - detected_at, "clean": launched_at - gone_at}
    times |= json.loads(node.get("/starts")[1])["rank/serve/0"]["starts"][0]["phases"]
    # As in the bare start, it ends with the answer to this client instead of the one to yrnode.
    times.pop("first-answer", None)
    return {**times, "first-answer": max(0.0, total_s - sum(times.values())), "total": total_s}
