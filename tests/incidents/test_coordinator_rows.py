"""Three nodes with datasystem 0.10: faults of their coordinators cost no cached value, and never split the ring."""

import contextlib
import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.incidents.lab import own_row
from tests.support.cache_keys import read_key_variables
from tests.support.cluster import cluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, RARE_TESTS, address, cluster_file
from tests.support.quick_commands import quick_commands  # noqa: F401  a fixture
from tests.support.rank_client import check
from tests.support.releases import build_checkout
from tests.support.revisions import apply_changes
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
NODES = ["n0", "n1", "n2"]
VALUES = 40
CLIENT = f"""
import os, sys
from yr.datasystem import KVClient
client = KVClient(sys.argv[1], int(sys.argv[2]), 5000, req_timeout_ms=5000)
client.init()
keys = [f"value-{{number}}" for number in range({VALUES})]
for key in keys if sys.argv[3] == "set" else ():
    client.set(key, key.encode())
if sys.argv[3] == "exist":
    print(sum(client.exist(keys)), flush=True)
else:
    print(sum(value == key.encode() for key, value in zip(keys, client.get(keys))), flush=True)
os._exit(0)
"""


@pytest.fixture(scope="module")
def nodes():
    """Each node has a worker, and n0 also the only rank. The coordinator is on n0 until a test adds two others."""
    changes = {"groups.serve.ranks": {"n0": 1}, "restarts.max_delay": "1s", **DEFAULT_WORKER_TIMES}
    file = cluster_file(3, cache=True, checks=RARE_TESTS).changed(changes)
    with cluster(file, 3, ready=True) as found:
        found.file = file
        yield found
        for node in reversed(found.nodes.values()):
            assert (node.stop(), node.left()) == (0, [])


def count_values(nodes, number, verb="get"):
    argv = [sys.executable, "-c", CLIENT, address(number), str(nodes.file["datasystem"]["port"]), verb]
    env = {**os.environ, **read_key_variables(nodes["n0"].home), "DATASYSTEM_CLIENT_LOG_DIR": str(nodes.dir)}
    done = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=scale(60), check=False)
    return int(done.stdout.split()[-1]) if done.returncode == 0 else None


def has_ring(node, workers):
    found = node.component("worker").get("checks", {}).get("coordinator", {})
    return (found.get("status"), found.get("detail")) == ("ok", f"the ring has {workers} workers")


def wait_for_ring(nodes):
    nodes.wait("one ring", lambda: all(has_ring(node, 3) for node in nodes.nodes.values()), 120)
    nodes.wait_ready()


def require(node, *words):
    done = node.cli(*words, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextlib.contextmanager
def keeping_workers_and_values(nodes):
    nodes.wait("saved values", lambda: count_values(nodes, 0, "set") == VALUES)
    before = nodes.pids("worker") | nodes.pids("rank")
    yield
    wait_for_ring(nodes)
    nodes.wait("all values", lambda: count_values(nodes, 2) == VALUES)
    assert nodes.pids("worker") | nodes.pids("rank") == before


def test_it_is_a_component_like_any_other(nodes):
    assert list(nodes.pids("coordinator")) == ["n0 coordinator"]
    assert nodes["n2"].status()["component_nodes"]["coordinator"] == ["n0"]
    assert 'component="coordinator"' in nodes["n0"].get("/metrics")[1]
    nodes.wait(
        "its own log", lambda: "coordinator_runtime.cpp" in require(nodes["n0"], "logs", "coordinator", "-n", "9999")
    )
    with keeping_workers_and_values(nodes):
        pid = nodes["n0"].pids()["coordinator"]
        nodes["n0"].kill()
        nodes["n0"].start()
        nodes["n0"].wait_ready()
        assert nodes["n0"].pids()["coordinator"] == pid
        require(nodes["n0"], "drill", "kill", "coordinator", "--yes")
        assert nodes["n0"].pids()["coordinator"] != pid


@own_row("no majority of the coordinators responds")
def test_a_worker_waits_for_a_stopped_coordinator_and_names_it(nodes):
    require(nodes["n0"], "stop", "coordinator", "--yes")
    nodes.wait("the report", lambda: check(nodes["n2"], "coordinator", "worker")[0] == "fail")
    before = nodes.pids("worker")
    os.kill(before.pop("n1 worker"), signal.SIGKILL)
    nodes.wait("the problem", lambda: "waits for the coordinator on n0" in nodes["n1"].cli("status").stdout)
    require(nodes["n0"], "start", "coordinator", "--yes")
    wait_for_ring(nodes)
    assert before.items() <= nodes.pids("worker").items()


@own_row("a worker is stopped, or its node is shut down")
def test_the_values_of_a_stopped_worker_are_forgotten_and_can_be_saved_again(nodes):
    """If they still seemed to exist, every request with that prefix would meet a failed load."""
    nodes.wait("values on n2", lambda: count_values(nodes, 2, "set") == VALUES)
    require(nodes["n2"], "stop", "worker", "--yes")
    nodes.wait("a smaller ring", lambda: has_ring(nodes["n0"], 2))
    nodes.wait("no value", lambda: count_values(nodes, 0, "exist") == 0)
    nodes.wait("working keys", lambda: count_values(nodes, 1, "set") == VALUES)
    require(nodes["n2"], "start", "worker", "--yes")
    wait_for_ring(nodes)


@own_row("a node has a datasystem from the other side of 0.10")
def test_a_node_with_another_release_starts_no_worker(nodes):
    node, others = nodes["n2"], [nodes["n0"].pids(), nodes["n1"].pids()]
    assert node.stop() == 0
    node.program = build_checkout() / "yrnode"
    node.start()
    message = "this node has datasystem 0.8.1, but the cache runs 0.10 or later"
    nodes.wait("the problem", lambda: message in nodes["n0"].cli("status").stdout)
    assert node.pids()["worker"] is None
    assert node.stop() == 0
    del node.program
    node.start()
    wait_for_ring(nodes)
    assert [nodes[name].pids()["worker"] for name in NODES[:2]] == [pids["worker"] for pids in others]


@own_row("`etcd.nodes` changes, or a coordinator's node is replaced")
def test_further_members_of_etcd_get_coordinators_only_with_the_rollout(nodes):
    nodes["n0"].config.write_text(str(nodes.file.changed({"etcd.nodes": NODES})))
    require(nodes["n0"], "apply", "--yes")
    nodes.wait("three members", lambda: len(list(filter(None, nodes.pids("etcd").values()))) == 3, 120)
    nodes.wait_ready()
    # A worker that restarts now must not get the new list.
    pid = nodes["n1"].pids()["worker"]
    os.kill(pid, signal.SIGKILL)
    nodes.wait("a new worker", lambda: nodes["n1"].pids()["worker"] not in (None, pid))
    wait_for_ring(nodes)
    port = nodes.file["datasystem"]["coordinator_port"]
    assert f"--coordinator_address={address(0)}:{port}" in psutil.Process(nodes["n1"].pids()["worker"]).cmdline()
    assert list(nodes.pids("coordinator")) == ["n0 coordinator"]
    assert "keeps its earlier coordinators" in nodes["n0"].cli("status").stdout

    require(nodes["n0"], "rollout", "cache", "--yes")
    wait_for_ring(nodes)
    assert list(nodes.pids("coordinator")) == [f"{node} coordinator" for node in NODES]
    assert "keeps its earlier coordinators" not in nodes["n0"].cli("status").stdout


@own_row("a coordinator exits, or is frozen for 10 s")
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_the_values_outlive_a_fault_of_all_coordinators(nodes, fault):
    with keeping_workers_and_values(nodes):
        pids = set(nodes.pids("coordinator").values())
        for pid in pids:
            os.kill(pid, fault)
        nodes.wait("new ones", lambda: not set(nodes.pids("coordinator").values()) & {*pids, None}, 90)


@own_row("the machine of one of three coordinators fails")
def test_the_others_go_on_without_the_first_coordinator(nodes):
    if len(nodes.pids("coordinator")) == 1:
        apply_changes(nodes["n0"], {"etcd.nodes": NODES}, "--rollout")
        wait_for_ring(nodes)
    others = [nodes["n1"], nodes["n2"]]
    workers = [node.pids()["worker"] for node in others]
    nodes["n0"].kill_everything()
    nodes.wait("a smaller ring", lambda: all(has_ring(node, 2) for node in others), 120)
    nodes.wait("working keys", lambda: count_values(nodes, 1, "set") == VALUES)
    nodes["n0"].start()
    wait_for_ring(nodes)
    assert [node.pids()["worker"] for node in others] == workers
