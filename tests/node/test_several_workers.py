"""Three nodes with real workers: `yrnode kv-check`, `yrnode cache --all`, and faults that several workers see."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cache_keys import read_key_variables
from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import RARE_TESTS, STORE, cluster_file, fake_group, free_everywhere
from tests.support.node import BIN
from tests.support.rank_client import ask, check, url
from tests.support.split_ranks import add_ray_group, build_split_group
from tests.support.waiting import repeat_for, scale
from yrnode.config.layout import get_worker_address
from yrnode.config.load import load_cluster
from yrnode.features.kv_check import kv_benchmark
from yrnode.features.kv_check.kv_benchmark import PREFIX, KvBenchmark
from yrnode.programs.datasystem.worker_kv import HELPER

pytestmark = [pytest.mark.long, pytest.mark.heavy, pytest.mark.usefixtures("quick_commands")]
DEAD_TIMEOUT_S = 20
WITHOUT_PORT = ("headless", "split", "ray")
"""The groups on n0 and n1. None has a port on n1."""
EXIST = """
import sys
from yr.datasystem import KVClient
host, _, port = sys.argv[1].rpartition(":")
client = KVClient(host, int(port), 5000, req_timeout_ms=5000)
client.init()
print(sum(client.exist(sys.argv[2:])), flush=True)
import os
os._exit(0)
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[RunningCluster]:
    first = free_everywhere(3, 6)
    pair, devices = {"n0": 1, "n1": 1}, {"n0": [1], "n1": [1]}
    groups = {
        "serve": fake_group({"n0": 1, "n2": 1}, first + 4, cache=True),
        "headless": fake_group(pair, first + 5, cache=True, mode="headless", devices=devices),
        "split": build_split_group(2, [2], kv_connector=STORE),
    }
    checks = RARE_TESTS | {"worker.peers": {"period": "1s"}}
    file = add_ray_group(cluster_file(3, cache=True, first=first, groups=groups, checks=checks), device=3)
    # The other nodes must name a frozen worker before it leaves the ring.
    timeouts = {"datasystem.node_timeout": "15s", "datasystem.node_dead_timeout": f"{DEAD_TIMEOUT_S}s"}
    with cluster(file.changed(timeouts), 3) as found:
        found.wait_ready(180)
        yield found
        for node in reversed(found.nodes.values()):
            assert (node.stop(), node.left()) == (0, [])


def count_existing(address: str, keys: list[str]) -> int:
    done = subprocess.run(
        [sys.executable, "-c", EXIST, address, *keys], capture_output=True, text=True, timeout=scale(60), check=True
    )
    return int(done.stdout.split()[-1])


def test_keys_are_read_on_another_node(lab: RunningCluster) -> None:
    done = lab["n0"].cli("kv-check", "--count", "8", "--sizes", "4KB,256KB", "--concurrency", "2", "-o", "json")
    found = json.loads(done.stdout)
    assert (done.returncode, found["good"], found["same_worker"], found["not_deleted"]) == (0, True, False, 0)
    assert (found["from"], found["to"]) == ("n0", "n1")
    assert [(s["size"], s["keys"], s["hits"]) for s in found["sizes"]] == [(4096, 8, 8), (256 << 10, 8, 8)]
    assert all(0 < s[k]["p50"] <= s[k]["p99"] for s in found["sizes"] for k in ("set_ms", "get_ms"))
    done = lab["n0"].cli("kv-check", "--from", "n1", "--to", "n0", "--count", "2", "--sizes", "1KB")
    assert done.returncode == 0, done.stdout + done.stderr
    assert all(node in done.stdout for node in ("n0", "n1"))


def test_a_check_with_a_single_worker_is_reported_as_such(lab: RunningCluster) -> None:
    done = lab["n1"].cli("kv-check", "--to", "n1", "--count", "2", "--sizes", "1KB")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "worker" in done.stdout


def test_the_cache_statistics_of_all_nodes_are_added_up(lab: RunningCluster) -> None:
    """Each daemon counts the cache hits of its own ranks."""
    first, other = url(lab["n0"], "rank/serve/0"), url(lab["n2"], "rank/serve/1")

    def read_statistics() -> dict[str, Any]:
        prompt = " ".join(f"{time.time_ns()}-{i}" for i in range(100))
        for server in (first, other):
            ask(server, 20, prompt=prompt)
        found: dict[str, Any] = json.loads(lab["n1"].cli("cache", "--all", "-o", "json").stdout)
        reader = found["nodes"]["n2"]["ranks"].get("rank/serve/1")
        return found if reader and reader["tokens"]["total"]["external_hits"] else {}

    found = lab.wait("hits", read_statistics, 60)
    assert list(found["nodes"]) == ["n0", "n1", "n2"]
    rows = {rank: row for node in found["nodes"].values() for rank, row in node["ranks"].items()}
    assert [rank for rank in rows if "/serve/" in rank] == ["rank/serve/0", "rank/serve/1"]
    for tier in ("local_queries", "external_hits"):
        assert found["all"]["tokens"]["total"][tier] == sum(r["tokens"]["total"][tier] for r in rows.values())
    assert 0 < found["all"]["eff_total"] < 1


def test_an_interrupted_check_leaves_no_keys(
    lab: RunningCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kv_benchmark.secrets, "token_hex", lambda _: "interrupted")
    own = load_cluster(lab["n0"].config)
    setter, getter = get_worker_address(own, "n0"), get_worker_address(own, "n1")
    for name, value in read_key_variables(lab["n0"].home).items():
        monkeypatch.setenv(name, value)
    env = {**os.environ, "DATASYSTEM_CLIENT_LOG_DIR": str(tmp_path)}
    ask = KvBenchmark(setter, getter, (4096,), 4000, 2, sys.executable, env, tmp_path / "helper.log")
    keys = [f"{PREFIX}interrupted-4096-{i}" for i in range(400)]

    async def interrupted() -> int:
        task = asyncio.create_task(ask.run())
        deadline = time.monotonic() + scale(30)
        while not (found := await asyncio.to_thread(count_existing, getter, keys)):
            assert time.monotonic() < deadline
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        return found

    assert asyncio.run(interrupted()) > 0, "so these are the keys that it sets"
    assert count_existing(getter, keys) == count_existing(setter, keys) == 0


def test_the_helper_deletes_its_keys_if_its_parent_is_killed(
    lab: RunningCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in read_key_variables(lab["n0"].home).items():
        monkeypatch.setenv(name, value)
    own = load_cluster(lab["n0"].config)
    setter, getter = get_worker_address(own, "n0"), get_worker_address(own, "n1")
    keys = [f"{PREFIX}orphan-{i}" for i in range(3)]
    argv = [sys.executable, str(HELPER), "5000", "60", setter, getter]
    env = {**os.environ, "DATASYSTEM_CLIENT_LOG_DIR": str(tmp_path)}
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        assert json.loads(child.stdout.readline()) == {"hello": True}
        for request in ({"call": "connect"}, *({"call": "set", "key": key, "size": 100} for key in keys)):
            child.stdin.write(json.dumps(request) + "\n")
            child.stdin.flush()
            assert "error" not in json.loads(child.stdout.readline())
        assert count_existing(getter, keys) == 3
        child.stdin.close()
        assert child.wait(scale(30)) == 0
    assert count_existing(getter, keys) == count_existing(setter, keys) == 0


def test_ctrl_c_ends_the_check_and_its_helper(lab: RunningCluster) -> None:
    argv = [str(BIN / "yrnode"), "kv-check", "--config", str(lab["n0"].config), "--node", "n0"]
    argv += ["--count", "15000", "--sizes", "1KB"]
    child = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
    try:
        children = Path(f"/proc/{child.pid}/task/{child.pid}/children")
        lab.wait("its helper", lambda: children.read_text().split(), 30)
        # To all of its processes, as a terminal does.
        os.killpg(child.pid, signal.SIGINT)
        out, _ = child.communicate(timeout=scale(60))
        assert (child.returncode, out) == (130, b"")
        with pytest.raises(ProcessLookupError):
            os.killpg(child.pid, 0)
    finally:
        child.kill()
        child.wait()


def test_ranks_with_parts_on_two_nodes_pass_verify(lab: RunningCluster) -> None:
    for name in ("n0", "n1"):
        done = lab[name].cli("verify", timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_port_of_its_worker_shows_the_loss_of_a_node_whose_ranks_have_none(lab: RunningCluster) -> None:
    generations = {group: lab.get_running_generation(group) for group in ("serve", *WITHOUT_PORT)}
    before = lab.pids("rank") | lab.pids("service")

    def is_waiting(group: str) -> bool:
        found = lab["n0"].status()["groups"][group]
        return found["state"] == "stopping" and any("n1" in awaited for awaited in found["waiting_for"])

    lab["n1"].kill_everything()
    lab.wait("groups that wait for n1", lambda: all(map(is_waiting, WITHOUT_PORT)))
    lab.wait("the end of the rank", lambda: not lab["n0"].pids()["rank/ray/0"])
    lab["n1"].start()
    lab.wait("their restarts", lambda: lab.is_serving(*generations), 120)
    for group, generation in generations.items():
        assert lab.get_running_generation(group) == generation + (group in WITHOUT_PORT)
    after = lab.pids()
    assert [name for name in before if after[name] == before[name]] == ["n0 rank/serve/0", "n2 rank/serve/1"]
    assert "n1" in lab["n0"].get_restart_cause("ray")


def test_a_frozen_worker_is_named_by_the_other_nodes_which_keep_theirs(lab: RunningCluster) -> None:
    others, worker = [lab["n0"], lab["n1"]], lab["n2"].component("worker")

    def list_checks(name: str) -> list[dict[str, Any]]:
        return [node.component("worker")["checks"][name] for node in others]

    def have_status(status: str) -> bool:
        assert not any(found["failing"] for found in list_checks("kv"))
        return all((c["status"], c["failing"]) == (status, status == "fail") for c in list_checks("peers"))

    def is_ring_complete() -> bool:
        return all(check(node, "peers", "worker")[1].startswith("2 ") for node in lab.nodes.values())

    lab.wait("working peers", lambda: is_ring_complete() and have_status("ok"))
    before = [node.pids() for node in others]
    lab["n2"].kill()
    os.kill(worker["pid"], signal.SIGSTOP)
    try:
        lab.wait("failing keys", lambda: have_status("fail"))
        assert all(" n2 " in found["detail"] for found in list_checks("peers"))
        lab.wait("a ring without n2", lambda: have_status("ok"), 120)
    finally:
        os.kill(worker["pid"], signal.SIGCONT)
        lab["n2"].start()
    # The worker joins the ring again by itself, and its keys must then work.
    lab.wait_ready(150)
    lab.wait("all in the ring", is_ring_complete)
    lab.wait("working peers", lambda: have_status("ok"))
    assert lab["n0"].cli("kv-check", "--to", "n2", "--count", "8", "--sizes", "4KB").returncode == 0
    assert lab["n2"].component("worker")["pid"] == worker["pid"]
    assert [node.pids() for node in others] == before


def test_workers_are_not_blamed_for_a_stall_of_etcd_beyond_their_timeout(lab: RunningCluster) -> None:
    def list_failures() -> list[int]:
        return [node.component("worker")["failures"] for node in lab.nodes.values()]

    ranks, failures, etcd = lab.pids("rank"), list_failures(), lab["n0"].pids()["etcd"]
    assert lab["n0"].cli("pause", "etcd", "--yes").returncode == 0
    os.kill(etcd, signal.SIGSTOP)
    time.sleep(DEAD_TIMEOUT_S + 3)
    os.kill(etcd, signal.SIGCONT)
    # A worker exits only when it finds that the others have removed it.
    for _ in repeat_for(DEAD_TIMEOUT_S):
        assert lab.pids("rank") == ranks
    lab.wait("the recovery", lab.is_serving, 240)
    assert (lab.pids("rank"), list_failures()) == (ranks, failures)
    assert lab["n0"].cli("resume", "etcd", "--yes").returncode == 0
