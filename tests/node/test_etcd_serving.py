"""Three real daemons with etcd, a worker and a rank each. If an etcd member fails, everything else keeps running.

The tests share one cluster, and leave it serving.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.etcd import encoded, post
from tests.support.etcd_nodes import (
    NODES,
    delete_data,
    etcd,
    find_leader,
    has_all_members,
    has_saved_membership,
    kill_node,
    list_members,
    list_membership_events,
    three_members,
    url,
)
from tests.support.waiting import scale

pytestmark = [pytest.mark.slow, pytest.mark.heavy]
# a machine that is busy with other tests responds late
PATIENT = {"worker.kv": {"failures": 30}, "rank.health": {"failures": 30}, "rank.canary": {"failures": 9}}


@pytest.fixture(scope="module")
def shared() -> Iterator[RunningCluster]:
    # a worker that was without etcd for this long exits when another one reaches etcd again
    file = three_members().changed({"checks": PATIENT, "datasystem.node_dead_timeout": "120s"})
    with cluster(file, 3, start=False) as found:
        began = time.monotonic()
        for name in ("n1", "n2", "n0"):
            found[name].start()
            time.sleep(1)
        found.wait_ready(150)
        print(f"\nthree nodes, from empty to ready: {time.monotonic() - began:.1f} s")
        yield found


@pytest.fixture
def serving(shared: RunningCluster) -> RunningCluster:
    shared.wait("all in order", lambda: in_order(shared), 120)
    shared.wait("the record", lambda: all(has_saved_membership(n) for n in shared.nodes.values()), 30)
    return shared


def in_order(c: RunningCluster) -> bool:
    return (
        all(n.status()["ready"] for n in c.nodes.values())
        and has_all_members(c)
        and c.get_generations() == {(1, "running")}
    )


def all_but_etcd(c: RunningCluster) -> dict[str, int]:
    return {name: pid for name, pid in c.pids().items() if not name.endswith(" etcd")}


def nothing_else_restarted(c: RunningCluster, before: dict[str, int]) -> None:
    c.wait("all in order again", lambda: in_order(c), 120)
    assert all_but_etcd(c) == before, [n.component("worker")["last_failure"] for n in c.nodes.values()]
    assert c.get_generations("cache") == c.get_generations("serve") == {(1, "running")}


@contextmanager
def writing(c: RunningCluster) -> Iterator[None]:
    """Write keys to any member during the block. Each write is repeated until it succeeds."""
    over = threading.Event()

    def put() -> bool:
        for node in c.nodes.values():
            try:
                post(url(node), "kv/put", {"key": encoded("/test"), "value": encoded("x")}, 0.5)
            except OSError:
                continue
            return True
        return False

    def run() -> None:
        while not over.wait(0.05):
            c.wait("a successful write", put, 30)

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(run)
        try:
            yield
        finally:
            over.set()
            done.result(scale(60))


def test_a_frozen_leader_restarts_alone_with_its_data(serving: RunningCluster) -> None:
    name = serving.wait("a leader", lambda: find_leader(serving), 30)
    before, members, pids = all_but_etcd(serving), list_members(serving["n0"]), serving.pids("etcd")
    with writing(serving):
        os.kill(pids[f"{name} etcd"], signal.SIGSTOP)
        began = time.monotonic()
        again = lambda: (c := etcd(serving[name]))["state"] == "ready" and c["pid"] != pids[f"{name} etcd"]  # noqa: E731
        serving.wait("a new instance", again, 60)
        took = time.monotonic() - began
        serving.wait("whole", lambda: has_all_members(serving), 30)
    nothing_else_restarted(serving, before)
    print(f"\nleader {name} frozen: ready after {took:.1f} s")
    others = {k: pid for k, pid in serving.pids("etcd").items() if k != f"{name} etcd"}
    assert others == {k: pid for k, pid in pids.items() if k != f"{name} etcd"}
    assert list_members(serving["n0"]) == members
    assert etcd(serving[name])["last_failure"]["reason"] == "hung"


def test_a_member_without_its_data_is_replaced(serving: RunningCluster) -> None:
    before, members = all_but_etcd(serving), list_members(serving["n0"])
    with writing(serving):
        kill_node(serving["n1"])
        delete_data(serving["n1"])
        began = time.monotonic()
        serving["n1"].start()
        serving.wait("three members", lambda: has_all_members(serving), 60)
        took = time.monotonic() - began
    nothing_else_restarted(serving, before)
    print(f"\ndata lost: three members again after {took:.1f} s")
    assert list_membership_events(serving["n1"])[-3:] == [
        "etcd-member-removed",
        "etcd-member-added",
        "etcd-member-joining",
    ]
    after = list_members(serving["n0"])
    assert {n for n in NODES if after[n] != members[n]} == {"n1"}
