"""Debian's Redis as a service that a group needs, on real nodes."""

from __future__ import annotations

import os
import shutil
import signal
import socket
from pathlib import Path

import pytest

from tests.support.changing_cluster import changing_cluster
from tests.support.cluster_file import address
from tests.support.etcd import PARTS
from tests.support.revisions import run_command
from tests.support.waiting import scale

REDIS = shutil.which("redis-server", path=f"{PARTS}:{os.defpath}")
NAME = "service/redis"
RANK = "rank/serve/0"
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(REDIS is None, reason="needs redis-server from tests/tools/debian_parts.sh"),
]


def add_redis(cluster, node):
    """Redis overwrites its environment with a title, and `--dir` makes it leave its working directory."""
    port = cluster.port + 1
    libraries = ":".join(map(str, Path(REDIS).parents[1].glob("lib/*-linux-gnu")))
    redis = {
        "argv": [REDIS, "--bind", "<address>", "--port", port, "--dir", cluster.dir, "--save", ""],
        "nodes": [node],
        "env": {"LD_LIBRARY_PATH": libraries},
        "check": f"tcp://<address>:{port}",
        "needed_by": ["serve"],
    }
    cluster.change({"services.redis": redis})
    cluster.distribute_file()


def ask_redis(cluster, node, command):
    with socket.create_connection((address(node), cluster.port + 1), timeout=scale(30)) as connection:
        connection.sendall(f"{command}\r\nQUIT\r\n".encode())
        return connection.makefile().read().split()


def wait_for_new_process(node, name, old):
    def find_pid():
        found = node.component(name)
        return found.get("state") == "ready" and found["pid"] != old and found["pid"]

    return node.wait(f"a new process of {name}", find_pid, 120)


def list_order(node, *events):
    """The last event of each (target, type), in the order in which they happened."""
    last = {(event["target"], event["type"]): event["seq"] for event in node.events()}
    return sorted(events, key=last.__getitem__)


def test_redis_is_started_first_restarted_adopted_and_rolled_out():
    with changing_cluster(1, {"n0": 1}) as cluster:
        node = cluster["n0"]
        add_redis(cluster, "n0")
        cluster.start()
        cluster.wait_ready()
        node.wait_for_event(RANK, "ready")
        assert list_order(node, (RANK, "starting"), (NAME, "ready"))[0] == (NAME, "ready")
        pids = node.pids()

        os.kill(pids[NAME], signal.SIGKILL)
        pids[NAME] = wait_for_new_process(node, NAME, pids[NAME])
        assert node.pids() == pids
        assert "SIGKILL" in node.component(NAME)["last_failure"]["message"]
        node.wait("its log", lambda: "Ready to accept connections" in node.cli("logs", NAME).stdout)
        node.wait("its metric", lambda: f'component="{NAME}"' in node.get("/metrics")[1])

        assert ask_redis(cluster, 0, "SET kept 1")[0] == "+OK"
        node.kill()
        node.start()
        cluster.wait_ready()
        assert node.pids() == pids
        assert ask_redis(cluster, 0, "GET kept")[1] == "1"

        cluster.change({"services.redis.argv": [*cluster.file["services"]["redis"]["argv"], "--databases", 5]})
        cluster.apply()
        assert node.pids() == pids
        run_command(node, "rollout", NAME)
        pids[NAME] = wait_for_new_process(node, NAME, pids[NAME])
        assert ask_redis(cluster, 0, "CONFIG GET databases")[4] == "5"
        assert node.pids() == pids

        cluster.wait_ready()
        assert f"restarted: {NAME}\n" in run_command(node, "drill", "kill", NAME)
        pids = node.pids()
        assert node.stop(120) == 0
        assert not Path(f"/proc/{pids[NAME]}").exists()


def test_a_group_waits_for_redis_on_a_node_without_ranks():
    with changing_cluster(2, {"n0": 1}) as cluster:
        first = cluster["n0"]
        second = cluster["n1"]
        add_redis(cluster, "n1")
        first.start()
        cluster.wait_for_status("n0", f"{NAME} on n1 (node absent)")
        assert first.component(RANK)["pid"] is None
        second.start()
        cluster.wait_ready()
        assert list(second.pids()) == [NAME]
        assert ask_redis(cluster, 1, "PING")[0] == "+PONG"

        run_command(second, "stop", NAME)
        cluster.wait_for_status("n0", ": SERVING", f"{NAME} on n1: stopped by an operator")
        rank = first.pids()[RANK]
        os.kill(rank, signal.SIGKILL)
        cluster.wait_for_status("n0", f"{NAME} on n1 (stopped)")
        run_command(second, "start", NAME)
        wait_for_new_process(first, RANK, rank)

        run_command(first, "stop", "etcd")
        second.wait("the outage of etcd", lambda: second.status().get("etcd", {}).get("available") is False)
        redis = second.pids()[NAME]
        os.kill(redis, signal.SIGKILL)
        wait_for_new_process(second, NAME, redis)
        run_command(first, "start", "etcd")
