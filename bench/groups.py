"""Measure how fast the nodes coordinate a restart of a group: with a real etcd, but without processes of
components."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Set
from pathlib import Path
from typing import IO

from bench.idle_children import OutputLines, wait_all
from bench.proc import cpu_s
from bench.result import Peer, Row
from bench.store import NOTE, deployed_etcd
from tests.support.agent import AgentProcess, CoordinationAgent, build_command
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[1]
NAMES_8 = ("group-stop-8", "go-8")
NAMES_64 = ("group-stop-64",)
NAMES_256 = ("group-stop-256",)
NAMES_LOSS = ("node-loss-seen",)
RESTARTS_8 = 100
RESTART_TIMEOUT_S = 20.0
START_S = 120.0
FOR_S = {64: 20.0, 256: 40.0}
"""With 256 nodes on two CPUs, a restart takes more than a minute until all nodes are ready again."""
LIMIT_S = 60.0
"""A restart in which some node has not stopped by then counts with this time."""
IDLE_TIMEOUT_S = 60.0
STEADY, QUIET = 0.2, 0.4
"""Fractions of the CPUs. 256 idle nodes use a sixth of two CPUs. Nodes that still read updates also wait for etcd, so
half of the CPU time means that they are busy."""
STOP_S = 1.0
"""A rank needs at least this time to exit, so the nodes report it only after all have begun to stop."""
PROCESSES = 2
"""One per CPU. The agents of one process take turns, as they would on the CPU."""
LEASE_S = 5.0
KILLS = 3
PATRONI = Peer("Patroni", reason="needs PostgreSQL; by its documentation, its loop runs every 10 s")
HERE = f"{NOTE}; each node keeps its record in memory, because real nodes do not share a disk"


class Hosts:
    """`count` agents in `processes` processes. `at[operation][node]`: when the node has last performed it.
    `states[node]`: generation and state of its group record, and its last operation."""

    def __init__(self, url: str, where: Path, count: int, processes: int, stop_s: float, probes: bool) -> None:
        self.url = url
        self.names = [f"n{i}" for i in range(count)]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._stdin: dict[str, IO[bytes]] = {}
        self._output: list[OutputLines] = []
        self.at: dict[str, dict[str, float]] = {"stop": {}, "clean": {}, "start": {}, "ready": {}}
        self.states: dict[str, tuple[int, str, str]] = {}
        for i in range(processes):
            first, last = i * count // processes, (i + 1) * count // processes
            argv = build_command(url, where, stop_s, self.names, self.names[first:last], probes=probes)
            process = subprocess.Popen(
                argv, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
            )
            assert process.stdin is not None
            assert process.stdout is not None
            self._processes.append(process)
            self._output.append(OutputLines(process.stdout.fileno()))
            self._stdin |= dict.fromkeys(self.names[first:last], process.stdin)

    def read_output(self) -> None:
        for words in self._output:
            for _, line in words.lines:
                name, operation, at, generation, state = line.split()
                if operation not in self.at:
                    continue
                self.at[operation][name] = float(at)
                self.states[name] = (int(generation), state, operation)
            words.lines.clear()

    def ready(self, generation: int) -> bool:
        self.read_output()
        return len(self.states) == len(self.names) and all(
            x == (generation, "running", "ready") for x in self.states.values()
        )

    def stopped(self, since: float) -> bool:
        """Whether every node has begun to stop since then."""
        self.read_output()
        return len(self.at["stop"]) == len(self.names) and min(self.at["stop"].values()) >= since

    def wait(self, what: str, condition: Callable[[], bool], seconds: float) -> None:
        if not wait_all(self._output, condition, seconds):
            late = sum(x[2] != "ready" for x in self.states.values())
            raise TimeoutError(f"{what}: not within {seconds:g} s; {late} of {len(self.names)} are not ready")

    def wait_until_idle(self, seconds: float) -> bool:
        """Wait until the nodes have processed all updates, because a restart would otherwise wait for them. They have
        if two consecutive seconds use a similar and small amount of CPU time. Return whether this was in time."""
        cores = min(len(self._processes), len(os.sched_getaffinity(0)))
        until, took = time.monotonic() + seconds, [float(cores)]
        while time.monotonic() < until:
            before, began = self.cpu_s(), time.monotonic()
            wait_all(self._output, lambda: False, 1.0)
            took.append((self.cpu_s() - before) / (time.monotonic() - began))
            if is_idle(took[-2], took[-1], cores):
                return True
        return False

    def cpu_s(self) -> float:
        """The CPU time of all processes in seconds."""
        return sum(cpu_s(p.pid) for p in self._processes)

    def restart_group(self, name: str) -> float:
        """Request a restart of the group on this node. Return the time of the request in monotonic seconds."""
        began = time.monotonic()
        self._stdin[name].write(f"restart {name}\n".encode())
        self._stdin[name].flush()
        return began

    def close(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(20)
            if process.poll() is None:
                process.kill()
                process.wait()
            for pipe in (process.stdin, process.stdout):
                if pipe is not None:
                    with contextlib.suppress(OSError):
                        pipe.close()


def is_idle(before: float, now: float, cores: int) -> bool:
    """Whether two consecutive seconds have used a similar and small fraction of the CPUs."""
    return now < QUIET * cores and abs(now - before) <= STEADY * max(before, now, STEADY)


@contextlib.contextmanager
def hosts(
    count: int, processes: int, stop_s: float = 0.0, *, probes: bool = False, start_s: float = START_S
) -> Iterator[Hosts]:
    # In memory: on a shared disk, the nodes would wait for each other's fsync. Only etcd uses a real disk.
    memory = "/dev/shm" if os.path.isdir("/dev/shm") else None
    where = Path(tempfile.mkdtemp(prefix="yrb-", dir=memory))
    try:
        with deployed_etcd() as etcd:
            found = Hosts(etcd.url, where, count, processes, stop_s, probes)
            try:
                found.wait("all ready", lambda: found.ready(1), start_s)
                yield found
            finally:
                found.close()
    finally:
        shutil.rmtree(where, ignore_errors=True)


def measure_restarts(found: Hosts, count: int) -> tuple[list[float], list[float], str]:
    """Return for each restart the milliseconds until the last node stops, and from all nodes clean until all start;
    and a note. A restart that does not finish in time counts with the maximum, and is the last one."""
    stops: list[float] = []
    goes: list[float] = []
    limit = RESTART_TIMEOUT_S * 1000
    for i in range(count):
        n = found.states["n0"][0] + 1
        began = found.restart_group(found.names[i * 7 % len(found.names)])
        try:
            found.wait(f"generation {n}", lambda n=n: found.ready(n), RESTART_TIMEOUT_S)  # type: ignore[misc]
        except TimeoutError as e:
            stops.append((max(found.at["stop"].values()) - began) * 1000 if found.stopped(began) else limit)
            return stops, [*goes, limit], f"; {e}"
        stops.append((max(found.at["stop"].values()) - began) * 1000)
        goes.append((max(found.at["start"].values()) - max(found.at["clean"].values())) * 1000)
    return stops, goes, ""


def measure_8(wanted: Set[str]) -> Iterator[Row]:
    with hosts(8, 8) as found:
        stops, goes, late = measure_restarts(found, RESTARTS_8)
    note = f"8 processes on this host's cores; {HERE}{late}"
    yield Row("group-stop-8", tuple(stops), (PATRONI,), note)
    yield Row("go-8", tuple(goes), (PATRONI,), note)


def measure_64(wanted: Set[str]) -> Iterator[Row]:
    yield _measure_many("group-stop-64", 64)


def measure_256(wanted: Set[str]) -> Iterator[Row]:
    yield _measure_many("group-stop-256", 256)


def _measure_many(name: str, count: int) -> Row:
    """Restart the group repeatedly until the time is over."""
    stops: list[float] = []
    late = restless = 0
    with hosts(count, PROCESSES, STOP_S) as found:
        over = time.monotonic() + FOR_S[count]
        while not stops or time.monotonic() < over:
            restless += not found.wait_until_idle(IDLE_TIMEOUT_S)
            n = found.states["n0"][0] + 1
            began = found.restart_group(found.names[len(stops) * 7 % count])
            try:
                found.wait(f"generation {n}", lambda: found.stopped(began), LIMIT_S)  # noqa: B023
            except TimeoutError:
                late += 1
                stops.append(LIMIT_S * 1000)
                break
            stops.append((max(found.at["stop"].values()) - began) * 1000)
            with contextlib.suppress(TimeoutError):
                found.wait("all ready", lambda: found.ready(n), max(0.0, over - time.monotonic()))  # noqa: B023
    note = f"{count} agents in {PROCESSES} processes on this host's cores; ranks need {STOP_S:g} s to exit; {HERE}"
    if late:
        note += f"; {late} did not finish within {LIMIT_S:g} s, which is its sample"
    if restless:
        note += f"; {restless} started while updates of the previous restart were still processed"
    return Row(name, tuple(stops), (PATRONI,), note)


def measure_node_loss(wanted: Set[str]) -> Iterator[Row]:
    """Kill four of eight nodes at once, several times. Every other node must detect each of them."""
    took: list[float] = []
    for _ in range(KILLS):
        took += asyncio.run(_measure_node_loss())
    yield Row(
        "node-loss-seen",
        tuple(took),
        (PATRONI,),
        f"{KILLS} times 4 of 8 killed at once, detected by the other 4; {NOTE}",
    )


async def _measure_node_loss() -> list[float]:
    names = tuple(f"n{i}" for i in range(8))
    with contextlib.ExitStack() as stack:
        where = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="yrb-", dir="/tmp")))
        etcd = stack.enter_context(deployed_etcd())
        here = [CoordinationAgent(name, names, etcd.url, where) for name in names[:4]]
        there = [AgentProcess(name, names, etcd.url, where) for name in names[4:]]
        every: tuple[CoordinationAgent | AgentProcess, ...] = (*here, *there)
        try:
            for agent in every:
                await agent.start()
            await until(lambda: all(a.ready for a in every), 60)
            return await _kill(here, there)
        finally:
            await asyncio.gather(*(agent.close() for agent in every))


async def _kill(here: list[CoordinationAgent], there: list[AgentProcess]) -> list[float]:
    began = time.monotonic()
    for process in there:
        process.kill()
    seen: dict[tuple[str, str], float] = {}

    def all_seen() -> bool:
        for agent in here:
            registered = agent.state.cluster.nodes
            for dead in there:
                if agent.state.cluster_synced and dead.name not in registered:
                    seen.setdefault((agent.name, dead.name), time.monotonic() - began)
        return len(seen) == len(here) * len(there)

    await until(all_seen, LEASE_S + 10)
    return list(seen.values())
