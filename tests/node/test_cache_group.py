"""etcd has lost its data, or a worker its registration: with real components."""

from __future__ import annotations

import os
import shutil
import signal
import time

import pytest

from tests.support.keys import hold_worker_state
from tests.support.node import RunningNode, cluster_text, yrnode

pytestmark = pytest.mark.long


def delete_etcd_data(node: RunningNode) -> None:
    """Restart etcd without its data directory, as after the loss of a disk."""
    assert node.cli("stop", "etcd", "--yes").returncode == 0
    node.wait("etcd stopped", lambda: node.component("etcd")["state"] == "stopped")
    shutil.rmtree(node.dir / "state/etcd")
    assert node.cli("start", "etcd", "--yes").returncode == 0


def test_an_empty_etcd_restarts_the_worker_but_no_rank() -> None:
    with yrnode(cluster_text(), ready=True) as node:
        before, began = node.pids(), time.monotonic()
        delete_etcd_data(node)
        node.wait("generation 2 of the cache group", lambda: node.status()["groups"]["cache"]["generation"] == 2, 40)
        node.wait("ready", lambda: (s := node.status())["ready"] and s["components"]["worker"]["generation"] == 2, 60)
        print(f"\netcd emptied: KV works again after {time.monotonic() - began:.1f} s")
        after = node.pids()
        assert after["worker"] != before["worker"]
        assert [after[f"rank/serve/{i}"] for i in (0, 1)] == [before[f"rank/serve/{i}"] for i in (0, 1)]
        assert "etcd" in node.get_restart_cause("cache")
        assert node.component("worker")["checks"]["ring"]["status"] == "ok"
        assert node.cli("verify").returncode == 0
        assert node.status()["groups"]["cache"]["generation"] == 2


def test_a_worker_that_stays_in_recovery_restarts_alone() -> None:
    more = "checks: {worker.registration: {period: 200ms, failures: 8}}"
    with yrnode(cluster_text(ranks=1, more=more), ready=True) as node:
        before = node.pids()
        with hold_worker_state(node, "recover"):
            node.wait("the worker restarted", lambda: node.component("worker")["generation"] == 2, 40)
        node.wait("ready", lambda: (s := node.status())["ready"] and s["components"]["worker"]["generation"] == 2, 60)
        after = node.pids()
        assert (after["etcd"], after["rank/serve/0"]) == (before["etcd"], before["rank/serve/0"])
        assert node.status()["groups"]["cache"]["generation"] == 1
        assert "recover" in node.component("worker")["last_failure"]["detail"]


def test_a_restart_of_etcd_restarts_nothing_else() -> None:
    with yrnode(cluster_text(ranks=1), ready=True) as node:
        before = node.pids()
        for number, reason in ((signal.SIGKILL, "killed"), (signal.SIGSTOP, "hung")):
            pid = node.pids()["etcd"]
            generation = node.component("etcd")["generation"]
            os.kill(pid, number)
            node.wait("etcd again", lambda g=generation: node.component("etcd")["generation"] > g)
            assert node.component("etcd")["last_failure"]["reason"] == reason
            node.wait_ready()
        after = node.pids()
        assert (after["worker"], after["rank/serve/0"]) == (before["worker"], before["rank/serve/0"])
        assert node.status()["groups"]["cache"]["generation"] == 1
