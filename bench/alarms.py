"""Count false alarms on a saturated host: the checks of an hour within 90 s, while all components work."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping, Set
from pathlib import Path
from typing import Any

from bench.result import Peer, Row
from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from yrnode.config.load import load_cluster
from yrnode.model.spec import CheckSpec
from yrnode.programs import specs as components

NAMES = ("false-alarms",)
FASTER = 40
FOR_S = 3600 / FASTER
KEEP = ("rank.engine", "rank.progress", "rank.speed")
"""Their thresholds are numbers of periods, so a shorter period would also shorten their timeouts."""
BUSY_A_CORE = 4
REQUESTS = 8
"""Concurrent requests to each rank."""
ALARMS = ("unhealthy", "stopping", "group-restarting", "group-failed", "failed", "check-failed")
"""The events of a detected failure. At the start of the measurement no check fails."""
PROBE_S, PROBE_TIMEOUT_S, PROBE_FAILURES = 5.0, 2.0, 3
"""For comparison: a simple probe of /health, configured like an orchestrator's liveness probe."""
_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open

Counts = Mapping[str, Mapping[str, int]]
"""By component and check: `run_count`, `unknown_count` and `failing`."""


def specs(file: Path) -> dict[str, tuple[str, CheckSpec]]:
    """The checks of a cluster file by component and name, each with the kind of its component."""
    found = components.build_specs(components.create_host(load_cluster(file), "n0", os.environ))
    return {f"{c.name} {check.name}": (c.kind, check) for c in found for check in c.checks if check.runs_when_ready}


def faster(own: Mapping[str, tuple[str, CheckSpec]]) -> dict[str, dict[str, str]]:
    """The `checks` of a cluster file that make these checks run `FASTER` times as often."""
    # The period of a canary in the cluster file is that of idle ranks. The check itself runs more often.
    periods = {_key(*one): one[1].params.get("idle_s", one[1].period_s) for one in own.values()}
    checks = {name: {"period": f"{s * 1000 / FASTER:g}ms"} for name, s in periods.items() if name not in KEEP}
    # A saturated host is slow, so that alarm would be right.
    return checks | {"rank.speed": {"mode": "off"}}


def _key(kind: str, check: CheckSpec) -> str:
    """The name in the cluster file."""
    return f"{kind}.{check.name}"


def counted(status: Mapping[str, Any]) -> Counts:
    checks = {f"{c} {name}": check for c, x in status["components"].items() for name, check in x["checks"].items()}
    return {
        name: {key: int(check[key]) for key in ("run_count", "unknown_count", "failing")}
        for name, check in checks.items()
    }


def worth(before: Counts, after: Counts, fast: Mapping[str, tuple[str, CheckSpec]]) -> tuple[float, str, float]:
    """Return how many hours of normal operation the runs are worth, by the check that ran least; the name of that
    check; and the share of unknown results."""
    # The counts of a new instance start at 0.
    had = {
        n: before[n] if before[n]["run_count"] <= after[n]["run_count"] else {"run_count": 0, "unknown_count": 0}
        for n in fast
    }
    runs = {n: after[n]["run_count"] - had[n]["run_count"] for n in fast}
    unknown = sum(after[n]["unknown_count"] - had[n]["unknown_count"] for n in fast)
    hours = {n: runs[n] * c.period_s * FASTER / 3600 for n, (kind, c) in fast.items() if _key(kind, c) not in KEEP}
    least = min(hours, key=lambda n: hours[n])
    return hours[least], f"{least}, n {runs[least]}", unknown / max(1, sum(runs.values()))


def measure(wanted: Set[str]) -> Iterator[Row]:
    file = node_file(cache=True)
    with yrnode(file, start=False) as node:
        node.config.write_text(str(file.changed({"checks": faster(specs(node.config))})))
        fast = specs(node.config)
        node.start()
        node.wait_ready(120)
        node.wait("all checks in order", lambda: _in_order(node), 30)
        ports = [file["groups"]["serve"]["port"] + i for i in (0, 1)]
        last, before = node.events()[-1]["seq"], counted(node.status())
        plain = [0]
        with saturated(ports), probing(ports, plain):
            time.sleep(FOR_S)
            # The daemon may respond late.
            after = node.wait("status", lambda: counted(node.status()), 60)
        found = [e for e in node.events() if e["seq"] > last and e["type"] in ALARMS]
    hours, least, unknown = worth(before, after, fast)
    events = ", ".join(f"{e['target']} {e['type']}: {e['message']} ({e.get('detail', '')})" for e in found[:5])
    note = (
        f"the checks of {hours:.2g} hours within {FOR_S:.0f} s, by the one that ran least ({least}); "
        f"{unknown:.1%} unknown results; periods divided by {FASTER}, except those of {' and '.join(KEEP)}; "
        "unchanged timeouts; "
        f"{BUSY_A_CORE} busy processes per CPU, {REQUESTS} concurrent requests to each rank"
        + (f": {events}" if events else "")
    )
    reason = f"GET /health, {PROBE_TIMEOUT_S:g} s, {PROBE_FAILURES} consecutive failures, equally often"
    yield Row("false-alarms", (float(len(found)),), (Peer("plain probe", float(plain[0]), 1, reason),), note)


def _in_order(node: RunningNode) -> bool:
    checks = counted(node.status()).values()
    return bool(checks) and not any(c["failing"] for c in checks)


@contextlib.contextmanager
def saturated(ports: list[int]) -> Iterator[None]:
    busy: list[subprocess.Popen[bytes]] = []
    over = threading.Event()
    threads = [threading.Thread(target=_ask, args=(p, over)) for p in ports for _ in range(REQUESTS)]
    try:
        for _ in range(BUSY_A_CORE * len(os.sched_getaffinity(0))):
            # In separate sessions, because the kernel may divide the CPUs by session (sched_autogroup).
            busy.append(subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"], start_new_session=True))
        for thread in threads:
            thread.start()
        yield
    finally:
        over.set()
        for process in busy:
            process.kill()
        for process in busy:
            process.wait()
        for thread in threads:
            if thread.ident is not None:
                thread.join(30)


def _ask(port: int, over: threading.Event) -> None:
    body = json.dumps({"model": "demo", "prompt": "hello " * 50, "max_tokens": 200}).encode()
    while not over.is_set():
        request = urllib.request.Request(
            f"http://127.0.0.1:{port}/v1/completions", body, {"Content-Type": "application/json"}
        )
        try:
            with _OPEN(request, timeout=20) as answer:
                answer.read()
        except OSError:
            over.wait(0.1)


@contextlib.contextmanager
def probing(ports: list[int], alarms: list[int]) -> Iterator[None]:
    """Count in `alarms[0]` how often a simple probe would have reported a failed rank."""
    over = threading.Event()
    threads = [threading.Thread(target=_probe, args=(p, over, alarms)) for p in ports]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads:
            thread.join(10)


def _probe(port: int, over: threading.Event, alarms: list[int]) -> None:
    misses = 0
    while not over.wait(PROBE_S / FASTER):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PROBE_TIMEOUT_S)
        try:
            connection.request("GET", "/health")
            misses = 0 if connection.getresponse().status == 200 else misses + 1
        except (OSError, http.client.HTTPException):
            misses += 1
        finally:
            connection.close()
        if misses == PROBE_FAILURES:
            alarms[0] += 1
            misses = 0
