"""etcd, the router and ranks run as users of their own, and the ranks still share memory with the worker."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.accounts import opened, system_users, users_of
from tests.support.rank_client import ask
from tests.support.routed_node import D, Node, P, split
from yrnode.process import process_table

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def users() -> dict[str, str]:
    """By component."""
    return dict(zip(("etcd", "router", P, D), system_users(), strict=True))


@pytest.fixture(scope="module")
def node(users: dict[str, str]) -> Iterator[Node]:
    keys = {"etcd": "etcd.user", "router": "router.user", P: "groups.p.user", D: "groups.d.user"}
    found = Node(split(cache=True).changed({keys[name]: user for name, user in users.items()}), "n0")
    try:
        found.start(prefix=opened(found))
        found.wait_ready()
        yield found
    finally:
        found.close()


def shared_memory(leader: int) -> set[str]:
    """Inodes of the worker's memory that processes of the rank have mapped."""
    members = [proc.pid for proc in process_table.list_processes() if proc.session_id == leader]
    lines = [line for pid in members for line in Path(f"/proc/{pid}/maps").read_text().splitlines()]
    return {line.split()[4] for line in lines if "memfd:datasystem" in line}


def test_each_component_has_its_user(node: Node, users: dict[str, str]) -> None:
    assert users_of(node.pids()) == {**users, "relay": users["router"], "coordinator": "root", "worker": "root"}
    environ = process_table.read_proc_file(f"/proc/{node.pids()[P]}/environ").decode().split("\0")
    assert {f"USER={users[P]}", f"LOGNAME={users[P]}"} <= set(environ)
    assert "HOME=/root" not in environ


def test_ranks_of_different_users_share_the_workers_memory(node: Node) -> None:
    for rank in (P, D):
        ask(f"http://{node.url(rank)}", 10)
        node.wait(f"shared memory of {rank}", lambda rank=rank: shared_memory(node.pids()[rank]), 20)


def test_ranks_share_the_memory_of_a_worker_that_has_restarted(node: Node) -> None:
    """They reconnect by themselves when the worker responds."""
    ranks = {rank: node.pids()[rank] for rank in (P, D)}
    before = {rank: shared_memory(pid) for rank, pid in ranks.items()}
    os.kill(node.pids()["worker"], signal.SIGKILL)
    node.wait("another worker", lambda: node.component("worker")["state"] != "ready")
    node.wait_ready()
    assert {rank: node.pids()[rank] for rank in ranks} == ranks

    def renewed(rank: str) -> bool:
        ask(f"http://{node.url(rank)}", 10)
        return bool(shared_memory(ranks[rank]) - before[rank])

    for rank in ranks:
        node.wait(f"new shared memory of {rank}", lambda rank=rank: renewed(rank), 60)


def test_a_restarted_daemon_adopts_them(node: Node) -> None:
    before = node.pids()
    node.kill()
    node.start(prefix=opened(node))
    node.wait_ready()
    assert node.pids() == before


def test_a_killed_rank_restarts_as_its_user(node: Node, users: dict[str, str]) -> None:
    before = node.pids()
    os.kill(before[P], signal.SIGKILL)
    node.wait("another rank", lambda: node.pids().get(P) not in (None, 0, before[P]))
    node.wait_ready()
    assert users_of(node.pids())[P] == users[P]
    assert shared_memory(node.pids()[P])


def test_a_stop_leaves_no_processes(node: Node) -> None:
    assert node.stop() == 0
    assert node.left() == []
