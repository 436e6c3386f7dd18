"""Debian's Redis is a service on n1 that the group on n0 needs. It fails, is stopped, and gets new flags."""

import os
import shutil
import signal
import socket
from pathlib import Path

import pytest

from tests.scenarios.ranks.observations import QUICK_RESTARTS, wait_for_new_process
from tests.support.changing_cluster import changing_cluster
from tests.support.cluster_file import address
from tests.support.etcd import PARTS
from tests.support.revisions import run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale

REDIS = shutil.which("redis-server", path=f"{PARTS}:{os.defpath}")
NAME = "service/redis"
RANK = "rank/serve/0"
pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.skipif(REDIS is None, reason="needs redis-server from tests/tools/debian_parts.sh"),
]


@shared_stack
def cluster():
    """Redis overwrites its environment with a title, and `--dir` makes it leave its working directory."""
    with changing_cluster(2, {"n0": 1}) as cluster:
        port = cluster.port + 1
        libraries = ":".join(map(str, Path(REDIS).parents[1].glob("lib/*-linux-gnu")))
        redis = {
            "argv": [REDIS, "--bind", "<address>", "--port", port, "--dir", cluster.dir, "--save", ""],
            "nodes": ["n1"],
            "env": {"LD_LIBRARY_PATH": libraries},
            "check": f"tcp://<address>:{port}",
            "needed_by": ["serve"],
        }
        cluster.change({"services.redis": redis, "restarts": QUICK_RESTARTS})
        cluster.distribute_file()
        cluster.start()
        yield cluster


def send_to_redis(cluster, command):
    with socket.create_connection((address(1), cluster.port + 1), timeout=scale(30)) as connection:
        connection.sendall(f"{command}\r\nQUIT\r\n".encode())
        return connection.makefile().read().split()


def test_a_killed_service_restarts_alone_and_without_etcd(cluster):
    node, ranks = cluster["n1"], cluster.pids("rank")
    ((name, pid),) = node.pids().items()
    assert name == NAME
    node.wait_for_etcd()
    run_command(cluster["n0"], "stop", "etcd")
    node.wait("the outage of etcd", lambda: node.status().get("etcd", {}).get("available") is False)
    os.kill(pid, signal.SIGKILL)
    wait_for_new_process(node, NAME, pid)
    assert "SIGKILL" in node.component(NAME)["last_failure"]["message"]
    node.wait("its log", lambda: "Ready to accept connections" in node.cli("logs", NAME).stdout)
    node.wait("its metric", lambda: f'component="{NAME}"' in node.get("/metrics")[1])
    run_command(cluster["n0"], "start", "etcd")
    cluster.wait_for_config()
    assert cluster.pids("rank") == ranks


def test_a_new_daemon_adopts_it_and_only_a_rollout_or_a_drill_restarts_it(cluster):
    node, pids = cluster["n1"], cluster.pids()
    assert send_to_redis(cluster, "SET kept 1")[0] == "+OK"
    node.kill()
    node.start()
    cluster.wait_ready()
    assert send_to_redis(cluster, "GET kept")[1] == "1"

    cluster.change({"services.redis.argv": [*cluster.file["services"]["redis"]["argv"], "--databases", 5]})
    cluster.wait_for_config()
    cluster.apply(on="n1")
    assert cluster.pids() == pids
    run_command(node, "rollout", NAME)
    pids[f"n1 {NAME}"] = wait_for_new_process(node, NAME, pids[f"n1 {NAME}"])
    assert send_to_redis(cluster, "CONFIG GET databases")[4] == "5"
    assert cluster.pids() == pids

    cluster.wait_ready()
    assert f"restarted: {NAME}\n" in run_command(node, "drill", "kill", NAME)


def test_the_group_serves_without_it_but_waits_for_it_to_start(cluster):
    first, second = cluster["n0"], cluster["n1"]
    redis, rank = second.pids()[NAME], first.pids()[RANK]
    run_command(second, "stop", NAME)
    cluster.wait_for_status("n0", ": SERVING", f"{NAME} on n1: stopped by an operator")
    os.kill(rank, signal.SIGKILL)
    cluster.wait_for_status("n0", f"{NAME} on n1 (stopped)")
    run_command(second, "start", NAME)
    redis = wait_for_new_process(second, NAME, redis)
    rank = wait_for_new_process(first, RANK, rank)

    assert second.stop() == 0
    assert not Path(f"/proc/{redis}").exists()
    os.kill(rank, signal.SIGKILL)
    first.wait("the end of the rank", lambda: first.component(RANK)["pid"] is None)
    cluster.wait_for_status("n0", f"{NAME} on n1 (node absent)")
    assert first.component(RANK)["pid"] is None
    second.start()
    wait_for_new_process(first, RANK, rank)
