"""A node shares its host with other users.

etcd, the router and the ranks run as users of their own, and the ranks still share memory with the worker.
An unprivileged user can do nothing to the node.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.accounts import opened, shared_memory, system_users, users_of
from tests.support.attacker import AS_ATTACKER
from tests.support.node import manage
from tests.support.rank_client import ask
from tests.support.routed_node import D, Node, P, split
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.process import process_table

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
LISTEN = """import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def users() -> dict[str, str]:
    """By component."""
    return dict(zip(("etcd", "router", P, D), system_users(), strict=True))


@shared_stack
def node(users: dict[str, str]) -> Iterator[Node]:
    keys = {"etcd": "etcd.user", "router": "router.user", P: "groups.p.user", D: "groups.d.user"}
    file = split(cache=True).changed({keys[name]: user for name, user in users.items()})
    with manage(Node(file, "n0"), start=False) as node:
        start_daemon(node)
        yield node
        assert node.stop() == 0
        assert node.left() == []


def start_daemon(node: Node) -> None:
    prefix = opened(node)
    # Each user can reach its directories, as /var/lib/yrnode and /run/yrnode.
    (node.dir / "n0").mkdir(exist_ok=True)
    for directory in (node.dir, node.dir / "n0"):
        directory.chmod(0o755)
    node.start(prefix=prefix)


def attack(*argv: str | Path, env: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*AS_ATTACKER, *argv], env=env, capture_output=True, text=True, timeout=scale(30), check=False
    )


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


def test_another_user_can_neither_read_nor_lock_the_files_of_yrnode(node: Node) -> None:
    run_dir = node.dir / "n0/run"
    private = [
        *(node.home / name for name in ("yrnode.lock", "ownership.key", "groups/p.json")),
        *(run_dir / name for name in ("worker.json", "rank-p-0.json", "yrnode.sock")),
    ]
    assert [path for path in private if not path.exists()] == []
    assert attack("ls", run_dir.parent).returncode == 0
    for path in private:
        assert "ermission denied" in attack("cat", path).stderr, path
        assert attack("flock", "-n", path, "true").returncode != 0, path
    for directory in (node.home, run_dir):
        assert "ermission denied" in attack("ls", directory).stderr


def test_a_killed_rank_restarts_as_its_user_and_a_forged_mark_changes_nothing(
    node: Node, users: dict[str, str], spawn
) -> None:
    rank = node.component(P)
    mark = f"{node.status()['cluster']}/n0/{P}/{rank['instance']}"
    env = {"PATH": os.defpath, "YRNODE_INSTANCE": mark, "YRNODE_STATE_DIR": str(node.home), "YRNODE_TOKEN": "0" * 64}
    forged = spawn([*AS_ATTACKER, "setsid", "sleep", "600"], env=env)
    node.wait("the forged mark", lambda: process_table.read_marks(forged.pid).instance == mark)
    os.kill(rank["pid"], signal.SIGKILL)
    node.wait("another rank", lambda: node.pids().get(P) not in (None, 0, rank["pid"]))
    node.wait_ready()
    assert users_of(node.pids())[P] == users[P]
    assert shared_memory(node.pids()[P])
    assert forged.poll() is None
    assert not node.find_events("action-failed")


def test_a_new_daemon_adopts_them_while_another_user_has_the_port_of_its_api(node: Node, spawn) -> None:
    pids, last = node.pids(), node.events()[-1]["seq"]
    node.kill()
    # Another user may not be able to read the environment of this Python.
    argv = [*AS_ATTACKER, "/usr/bin/python3", "-I", "-c", LISTEN, *node.api.split(":")]
    holder = spawn(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert holder.stdout.readline()
    start_daemon(node)
    node.wait("ready", lambda: json.loads(node.cli("status", "-o", "json").stdout or "{}").get("ready"))
    node.wait("the holder in the log", lambda: f"pid {holder.pid}" in node.output.read_text())
    holder.terminate()
    node.wait("the port", lambda: node.get("/livez")[0] == 200)
    types = [event["type"] for event in node.events() if event["seq"] > last]
    assert [each for each in types if each.startswith("api-")] == ["api-port-in-use", "api-listening"]
    assert node.pids() == pids
