"""A head serves for both nodes, and the headless server on the other node does not notice if its head is gone.

Two daemons with a real etcd, and a fake vLLM that behaves like a headless one. One group has engines that
step together, as those of a model with experts, the other one has independent engines.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import time
from collections.abc import Callable, Iterator

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import NO_PROBES, ClusterFile, address, cluster_file, fake_group, free_everywhere
from tests.support.keys import reset_failures
from tests.support.waiting import scale
from yrnode.process import process_table

pytestmark = pytest.mark.long
HEAD, OTHER = "n0 rank/serve/0", "n1 rank/serve/1"
BOTH = ("serve", "dense")
CHECKS = {
    "rank.canary": {"period": "300s", "timeout": "3s"},
    "rank.cache": {"period": "300s"},
    "rank.progress": {"period": "500ms", "stall_timeout": "8s"},
    **NO_PROBES,
}


def create_file(first: int) -> ClusterFile:
    ranks, devices = {"n0": 1, "n1": 1}, {"n0": [1], "n1": [1]}
    groups = {
        "serve": fake_group(ranks, first + 4, mode="headless"),
        "dense": fake_group(ranks, first + 5, mode="headless", devices=devices, args={"fake-dense": True}),
    }
    return cluster_file(2, groups=groups, checks=CHECKS, first=first)


@pytest.fixture(scope="module")
def first() -> int:
    return free_everywhere(2, 6)


@pytest.fixture(scope="module")
def pair(first: int) -> Iterator[RunningCluster]:
    with cluster(create_file(first), 2) as found:
        found.wait_ready(120)
        yield found


def is_idle(c: RunningCluster) -> bool:
    """Engines that still step notice the exit of another one."""
    return all(node.is_idle() for node in c.nodes.values())


@pytest.fixture
def serving(pair: RunningCluster) -> RunningCluster:
    pair.wait("order", lambda: pair.is_serving(*BOTH), 90)
    pair.wait("idle", lambda: is_idle(pair), 30)
    for group in ("serve", "dense"):
        reset_failures(pair["n0"], group)
    return pair


def engine(leader: int) -> int:
    (found,) = [p.pid for p in process_table.list_processes() if p.session_id == leader and "EngineCor" in p.comm]
    return found


def check_one_restart(c: RunningCluster, fault: Callable[[], object], culprit: str, group: str = "serve") -> None:
    before, ((n, _),) = c.pids(), c.get_generations(group)
    ranks = [name for name in before if f"rank/{group}/" in name]
    old = [p for name in ranks for p in process_table.list_processes() if p.session_id == before[name]]
    began = time.monotonic()
    fault()
    c.wait("the group's stop", lambda: (n, "running") not in c.get_generations(group), 60)
    detected_at = time.monotonic()
    c.wait(
        "the next generation", lambda: c.is_serving(*BOTH) and c.get_generations(group) == {(n + 1, "running")}, 90
    )
    cause = c["n0"].get_restart_cause(group)
    print(
        f"\ndetected after {detected_at - began:.1f} s, serving again after {time.monotonic() - began:.1f} s: {cause}"
    )
    assert culprit in cause
    after = c.pids()
    assert [name for name in ranks if after[name] == before[name]] == []
    assert {k: v for k, v in after.items() if k not in ranks} == {k: v for k, v in before.items() if k not in ranks}
    assert [str(p) for p in old if process_table.is_running(p)] == []


def test_the_head_serves_for_the_server_without_a_port(serving: RunningCluster) -> None:
    checks = lambda: serving["n1"].component("rank/serve/1")["checks"]  # noqa: E731
    names = ("process", "processes", "engine", "canary")
    serving.wait("all checks", lambda: {checks()[name]["status"] for name in names} == {"ok"}, 20)
    assert "EngineCor" in checks()["processes"]["detail"]
    assert checks()["canary"]["detail"].startswith("engine 1: completion: 1 token")
    heads = serving["n0"].component("rank/serve/0")["checks"]["canary"]["detail"]
    assert heads.startswith("2 engines: completion: 1 token")
    for node in serving.nodes.values():
        done = node.cli("verify", timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_head_is_killed(serving: RunningCluster) -> None:
    pid = serving.pids()[HEAD]
    check_one_restart(serving, lambda: os.kill(pid, signal.SIGKILL), "rank/serve/0")


def test_an_engine_behind_the_head_is_killed(serving: RunningCluster) -> None:
    """An idle head responds with 200 until the next request."""
    pid = engine(serving.pids()[OTHER])
    check_one_restart(serving, lambda: os.kill(pid, signal.SIGKILL), "rank/serve/1")


def test_a_headless_server_is_frozen(serving: RunningCluster) -> None:
    """There is no request. The process state and a canary request through the head show it."""
    pid = serving.pids()[OTHER]
    check_one_restart(serving, lambda: os.killpg(pid, signal.SIGSTOP), "rank/serve/1")


def test_an_independent_engine_behind_the_head_is_frozen(serving: RunningCluster) -> None:
    """The head's own engine keeps responding."""
    pid = engine(serving.pids()["n1 rank/dense/1"])
    check_one_restart(serving, lambda: os.kill(pid, signal.SIGSTOP), "rank/dense/1", "dense")


@contextlib.contextmanager
def request(port: int, rank: int) -> Iterator[None]:
    """A completion that waits for an engine."""
    connection = http.client.HTTPConnection(address(0), port, timeout=scale(5))
    try:
        body = json.dumps({"model": "demo", "prompt": "hello", "max_tokens": 1})
        headers = {"X-data-parallel-rank": str(rank), "Content-Type": "application/json"}
        connection.request("POST", "/v1/completions", body, headers)
        yield
    finally:
        connection.close()


def test_an_independent_engine_behind_the_head_spins(serving: RunningCluster, first: int) -> None:
    """The process state does not show it. Only the head knows that there is a request without progress."""
    pid = engine(serving.pids()["n1 rank/dense/1"])
    os.kill(pid, signal.SIGUSR2)
    with request(first + 5, 1):
        check_one_restart(serving, lambda: None, "engine 1", "dense")
