"""Restarts of two data-parallel ranks: after a killed engine, with and without standby, and after a hang.

Each round has one bare start among the restarts, whose order alternates. The nodes are idle meanwhile. Their
first start has filled the caches, which the bare start uses too.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor

from bench.result import Row
from bench.serve_again.bare_start import Times, measure_bare_start, wait_for_answers
from bench.serve_again.lab import Measurements
from tests.support import vllm
from tests.support.cluster_file import ClusterFile
from tests.support.keys import reset_failures
from yrnode.cli.table import format_table
from yrnode.model.rank_start import StartPhase
from yrnode.process.process_table import ProcessInfo, is_running
from yrnode.programs.vllm.checks.engine_processes import TITLE

NAMES = KILLED, STANDBY, HANG = "serve-again-killed", "serve-again-standby", "serve-again-hang"
BARE = "bare start"
PHASES = ("detect", "stop", "clean", *(phase.value for phase in StartPhase), "total")


def measure(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    with lab.run_node(vllm.real(lab.env, model="tiny-moe", ranks=2)) as node:
        if names & {KILLED, STANDBY}:
            file = vllm.real(lab.env, model="tiny-moe", ranks=2, standby=True)
            yield from compare_starts(lab, names, (KILLED, node), {STANDBY: file})
        if HANG in names:
            yield _measure_hang(node)


def compare_starts(
    lab: Measurements, names: Set[str], plain: tuple[str, vllm.RealNode], standbys: Mapping[str, ClusterFile]
) -> Iterator[Row]:
    """`plain`: the row and the node whose ranks the bare start copies. `standbys`: cluster files by row."""
    nodes = dict([plain])
    times: dict[str, list[Times]] = {name: [] for name in (plain[0], BARE, *standbys) if name in (BARE, *names)}
    with contextlib.ExitStack() as stack:
        for name in sorted(names & standbys.keys()):
            nodes[name] = stack.enter_context(lab.run_node(standbys[name]))
        for pair in range(lab.pairs):
            for name in reversed(times) if pair % 2 else times:
                for other in nodes.keys() & standbys.keys():
                    _wait_for_standbys(nodes[other])
                if name == BARE:
                    times[name].append(measure_bare_start(list(_list_ranks(plain[1]).values())))
                else:
                    times[name].append(_measure_kill(nodes[name]))
                    lab.leftovers.append(nodes[name].shm.left())
            yield from _build_rows(times)


def _list_ranks(node: vllm.RealNode) -> dict[str, int]:
    """Return the PIDs by name, in rank order."""
    return {name: pid for name, pid in sorted(node.pids().items()) if name.startswith("rank/")}


def _wait_for_standbys(node: vllm.RealNode) -> None:
    """Also before the other measurements, which their imports would slow."""

    def are_waiting() -> bool:
        standbys = (node.component(rank).get("standby") or {} for rank in _list_ranks(node))
        return all(standby.get("state") == "waiting" for standby in standbys)

    node.wait("standbys", are_waiting, vllm.READY_S)


def _build_rows(times: Mapping[str, Sequence[Times]]) -> list[Row]:
    """The last row has the table of the phases as its note."""
    medians = [
        (phase, *(f"{statistics.median(run.get(phase, 0.0) for run in runs):.1f}" for runs in times.values()))
        for phase in PHASES
    ]
    table = format_table(("phase", *times), medians)
    note = "\n  ".join(("median seconds from the fault to the answers of all ranks; phases of rank 0", *table))
    ratios = {
        name: tuple(run["total"] / bare["total"] for run, bare in zip(runs, times[BARE], strict=True))
        for name, runs in times.items()
        if name != BARE
    }
    return [Row(name, samples, note=note if name == [*ratios][-1] else "") for name, samples in ratios.items()]


def _prepare_fault(node: vllm.RealNode) -> tuple[list[str], list[ProcessInfo], int]:
    """Return the URLs of the ranks, their processes, and the PID of one engine. The fault will have no backoff."""
    node.wait("the end of the incident", lambda: node.status().get("incidents") == [])
    ranks = _list_ranks(node)
    node.wait("all processes", lambda: all(_has_found_engines(node, rank) for rank in ranks))
    reset_failures(node)
    leaders = set(ranks.values())
    node.shm.leaders |= leaders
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


def _measure_hang(node: vllm.RealNode) -> Row:
    """With requests in flight, so that the other rank waits for the frozen one and cannot shut down by itself."""
    urls, processes, engine = _prepare_fault(node)
    with ThreadPoolExecutor(4) as pool:
        for url in 2 * urls:
            pool.submit(vllm.ask, url, 120, max_tokens=450)
        node.wait("requests in flight", lambda: all(map(vllm.load, urls)))
        frozen_at = time.time()
        os.kill(engine, signal.SIGSTOP)
        gone_at = _wait_until_gone(node, processes)
    detected_at, _ = _wait_for_restart(node, frozen_at)
    note = f"{len(processes)} processes; detected {detected_at - frozen_at:.1f} s after the engine was frozen"
    return Row(HANG, (gone_at - detected_at,), note=note)
