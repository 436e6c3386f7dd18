"""Measure a complete node with a real etcd, a real worker and fake vLLM ranks: idle costs, response times,
detection."""

from __future__ import annotations

import compileall
import contextlib
import http.client
import json
import subprocess
import time
from collections.abc import Iterator, Mapping, Set
from dataclasses import replace
from typing import Any

from bench import groups, guides, peers
from bench.proc import cpu_s, rss_mib
from bench.result import Peer, Row, peer, percentile
from tests.support.cluster_file import ClusterFile, node_file
from tests.support.node import RunningNode, yrnode
from tests.support.releases import VERSION_0_2_0, build_release

IDLE = ("idle-rss", "idle-cpu", "livez")
FREEZES = {
    "engine-freeze-seen": ("hang", "rank/serve/0", 3),
    "engine-freeze-seen-spinning": ("spin", "rank/serve/1", 1),
    "worker-freeze-seen": ("freeze", "worker", 3),
}
"""The drill, its target and the number of repetitions."""
NAMES = (*IDLE, *FREEZES, *groups.NAMES_LOSS)
NAMES_METRICS = ("metrics", "metrics-cpu")
NAMES_COLD = ("cold-start",)
SETTLE_S, IDLE_S = 12.0, 30.0
"""The engine processes of a rank are recorded for 10 s after it is ready."""
SCRAPE_S = 15.0
REQUESTS = 1000
STARTS = 10
STALL_S = 8
LIMIT_S = 90.0
"""A failure that is not detected by then counts with this time."""
SLEEPERS = "with 3 sleeping children and no checks"
RELEASE = VERSION_0_2_0
"""It is a peer in the rows of idle costs, scrapes and starts."""


@contextlib.contextmanager
def _create_node(file: ClusterFile, release: str = "") -> Iterator[RunningNode]:
    """A node of this checkout or of a release, not started yet. Both have their bytecode, as an installation has."""
    with yrnode(file, start=False) as node:
        if release:
            node.program = build_release(release) / "yrnode"
        else:
            compileall.compile_dir(groups.ROOT / "yrnode", quiet=1)
        yield node


def measure(wanted: Set[str]) -> Iterator[Row]:
    """The rows of one node. The detection of lost nodes is measured while the guides' probe waits for the frozen
    worker."""
    if wanted.isdisjoint({*IDLE, *FREEZES}):
        yield from groups.measure_node_loss(wanted)
        return
    checks = {"rank.progress": {"stall_timeout": f"{STALL_S}s"}}
    with _create_node(node_file(cache=True, checks=checks)) as node:
        idle: Row | None = None
        if wanted.isdisjoint(IDLE):
            node.start()
        else:
            with _create_node(node_file(cache=True, checks=checks), RELEASE) as earlier:
                idle, *rows = _idle(node, earlier)
            yield from (idle, *rows)
        for name, (drill, target, times) in FREEZES.items():
            if name in wanted and name != "worker-freeze-seen":
                yield _drills(node, name, drill, target, times)
        if "worker-freeze-seen" in wanted:
            seen = _drills(node, "worker-freeze-seen", *FREEZES["worker-freeze-seen"])
            yield seen
        if idle is not None and not wanted.isdisjoint(FREEZES):
            yield _again(node, idle)
        if "worker-freeze-seen" in wanted:
            with guides.watching(node) as watch:
                if not wanted.isdisjoint(groups.NAMES_LOSS):
                    yield from groups.measure_node_loss(wanted)
            yield replace(seen, peers=(watch.peer,))
            return
    if not wanted.isdisjoint(groups.NAMES_LOSS):
        yield from groups.measure_node_loss(wanted)


def _idle(node: RunningNode, earlier: RunningNode) -> list[Row]:
    """Start both nodes. Measure memory and CPU at the same time as those of other supervisors, and then the response
    times."""
    nodes = {"yrnode": node, RELEASE: earlier}
    for each in nodes.values():
        each.start()
    for each in nodes.values():
        each.wait_ready(120)
    time.sleep(SETTLE_S)
    others: dict[str, tuple[int, int]] = {}
    reason = {name: "" if peers.is_installed(name) else peers.MISSING for name in peers.PACKAGES}
    with contextlib.ExitStack() as stack:
        for name in filter(peers.is_installed, peers.PACKAGES):
            try:
                others[name] = stack.enter_context(peers.idle(name))
            except TimeoutError as e:
                reason[name] = str(e)
        pids = {name: _get_pid(each) for name, each in nodes.items()}
        pids |= {name: pid for name, (pid, _) in others.items()}
        before, began = {name: cpu_s(pid) for name, pid in pids.items()}, time.monotonic()
        while time.monotonic() - began < IDLE_S:
            time.sleep(SCRAPE_S)
            for each in nodes.values():
                _get(each, "/metrics")
        took = time.monotonic() - began
        cpu = {name: (cpu_s(pid) - before[name]) / took * 100 for name, pid in pids.items()}
        rss = {name: rss_mib(pid) for name, pid in pids.items()}
        mine = [_get(node, "/livez") for _ in range(REQUESTS)]
        theirs = []
        if "supervisord" in others:
            theirs = [_rpc(others["supervisord"][1], "supervisor.getState") for _ in range(REQUESTS)]
    scraped = f"/metrics read every {SCRAPE_S:g} s"
    return [
        Row("idle-rss", (rss["yrnode"],), _beside(rss, reason), f"after {took:.0f} s, {scraped}"),
        Row("idle-cpu", (cpu["yrnode"],), _beside(cpu, reason), f"over {took:.0f} s, {scraped}"),
        Row(
            "livez",
            tuple(mine),
            (peer("supervisord", theirs, 0.99, reason["supervisord"]),),
            "one connection per request",
        ),
    ]


def _beside(values: Mapping[str, float], reason: Mapping[str, str]) -> tuple[Peer, ...]:
    others = (Peer(n, values[n], 1, SLEEPERS) if n in values else Peer(n, reason=w) for n, w in reason.items())
    return Peer(RELEASE, values[RELEASE], 1), *others


def _get_pid(node: RunningNode) -> int:
    assert node.process is not None
    return node.process.pid


def _again(node: RunningNode, idle: Row) -> Row:
    """Add the memory after the drills."""
    samples = (*idle.samples, rss_mib(_get_pid(node)))
    return replace(idle, samples=samples, note=f"{idle.note}, and again after the drills")


def _get(node: RunningNode, path: str) -> float:
    """Milliseconds of one request with a new connection."""
    began = time.monotonic()
    connection = http.client.HTTPConnection(node.api, timeout=10)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        answer.read()
        if answer.status != 200:
            raise RuntimeError(f"{path}: HTTP {answer.status}")
    finally:
        connection.close()
    return (time.monotonic() - began) * 1000


def _rpc(port: int, method: str) -> float:
    began = time.monotonic()
    if not peers.call_supervisord(port, method):
        raise RuntimeError(f"supervisord does not respond {method}")
    return (time.monotonic() - began) * 1000


def _drills(node: RunningNode, name: str, drill: str, target: str, times: int) -> Row:
    """Run a drill repeatedly, and measure the seconds until it is detected. The first error ends the series."""
    took: list[float] = []
    note = ""
    for _ in range(times):
        try:
            took.append(_drill(node, drill, target))
            if took[-1] == LIMIT_S:
                note = f"not detected within {LIMIT_S:g} s, which is its sample"
        except (AssertionError, RuntimeError, ValueError, OSError, subprocess.TimeoutExpired) as e:
            note = f"a drill failed: {str(e)[:300]!r}"
            break
    if drill == "spin":
        took = [x - STALL_S for x in took]
        note = "; ".join(filter(None, (f"stall_timeout is {STALL_S} s here", note)))
    return Row(name, tuple(took), (guides.NEVER,), note)


def _drill(node: RunningNode, *words: str) -> float:
    """The seconds until the failure was detected, `LIMIT_S` if it was not."""
    node.wait_ready(120)
    done = node.cli("drill", *words, "--yes", "--timeout", f"{LIMIT_S:g}s", "-o", "json", timeout=LIMIT_S + 30)
    if not done.stdout.strip():
        raise RuntimeError(f"drill {' '.join(words)}: {done.stderr.strip()}")
    result: dict[str, Any] = json.loads(done.stdout)
    return LIMIT_S if result["detected_ms"] is None else float(result["detected_ms"]) / 1000


def metrics(wanted: Set[str]) -> Iterator[Row]:
    """One node after the other, because 32 fake ranks would saturate a small host."""
    took, cpu_ms = _scrape()
    earlier, earlier_cpu_ms = _scrape(RELEASE)
    yield Row("metrics-cpu", (cpu_ms,), (Peer(RELEASE, earlier_cpu_ms, 1),))
    theirs: list[float] = []
    if peers.is_installed("supervisord"):
        with peers.idle("supervisord", 18) as (_, at):
            theirs = [_rpc(at, "supervisor.getAllProcessInfo") for _ in range(REQUESTS // 5)]
    beside = peer(RELEASE, earlier, 0.99), peer("supervisord", theirs, 0.99, "" if theirs else peers.MISSING)
    note = f"one connection per request, {SETTLE_S:g} s after ready; p50 of {RELEASE}: {percentile(earlier, 0.5):.4g}"
    yield Row("metrics", tuple(took), beside, note)


def _scrape(release: str = "") -> tuple[list[float], float]:
    """The milliseconds of each scrape, and the daemon's CPU time divided by their number."""
    with _create_node(node_file(ranks=16, cache=True), release) as node:
        node.start()
        node.wait_ready(150)
        time.sleep(SETTLE_S)
        before_s = cpu_s(_get_pid(node))
        took = [_get(node, "/metrics") for _ in range(REQUESTS)]
        return took, (cpu_s(_get_pid(node)) - before_s) / REQUESTS * 1000


def cold(wanted: Set[str]) -> Iterator[Row]:
    # In turns, so that a change of the machine's speed affects both.
    mine, earlier = zip(*((_cold(), _cold(RELEASE)) for _ in range(STARTS)), strict=True)
    theirs = [_cold_supervisord() for _ in range(STARTS)] if peers.is_installed("supervisord") else []
    beside = peer(RELEASE, earlier, 0.5), peer("supervisord", theirs, 0.5, "" if theirs else peers.MISSING)
    yield Row("cold-start", mine, beside)


def _cold(release: str = "") -> float:
    with _create_node(node_file(cache=True), release) as node:
        began = time.monotonic()
        node.start()
        node.wait("livez", lambda: node.get("/livez")[0] == 200, 30)
        took = time.monotonic() - began
        # The children are found by their environment, which they have only after exec.
        node.kill()
        time.sleep(0.05)
    return took


def _cold_supervisord() -> float:
    began = time.monotonic()
    with peers.idle("supervisord", 0) as (_, port):
        while not peers.call_supervisord(port, "supervisor.getState"):
            if time.monotonic() - began > 30:
                raise TimeoutError("supervisord does not respond")
            time.sleep(0.005)
        return time.monotonic() - began
