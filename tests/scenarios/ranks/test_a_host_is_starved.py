"""On a host without a free core all checks are late. No component is restarted for that."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode

pytestmark = [pytest.mark.slow, pytest.mark.heavy]
BUSY_PROCESSES = 50
"""Processes per core. With 100 of them the worker loses its lease and exits."""
DURATION_S = 20.0
"""Longer than three timeouts of `worker.kv`, and than ten of `etcd.read`."""


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(cache=True, checks={"worker.registration": {"failures": 7}}), ready=True) as node:
        yield node


@contextmanager
def no_free_core() -> Iterator[None]:
    busy: list[subprocess.Popen[bytes]] = []
    try:
        for _ in range(BUSY_PROCESSES * len(os.sched_getaffinity(0))):
            # In separate sessions, among which the kernel may distribute its cores (sched_autogroup).
            busy.append(subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"], start_new_session=True))
        yield
    finally:
        for process in busy:
            process.kill()
        for process in busy:
            process.wait()


def is_healthy(node: RunningNode) -> bool:
    status = node.status()
    checks = status["components"]["worker"]["checks"] if status["ready"] else {}
    return bool(checks) and all(check["status"] == "ok" for check in checks.values())


def test_a_starved_host_causes_no_restart(node: RunningNode) -> None:
    before = node.pids()
    with no_free_core():
        time.sleep(DURATION_S)  # the starvation that is tested
    node.wait("successful checks", lambda: is_healthy(node), 60)
    restarts = [e for e in node.events() if e["type"] in ("stopping", "group-restarting", "unhealthy")]
    assert node.pids() == before, restarts
    assert not restarts
