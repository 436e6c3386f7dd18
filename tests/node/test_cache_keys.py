"""Real workers serve only clients with the cluster's keys, and the keys outlast faults."""

from __future__ import annotations

import json
import os
import shutil
import signal
import stat
import subprocess
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.accounts import opened, system_users
from tests.support.cache_keys import REJECTED, get_worker, read_key_variables, use_worker, write_isolated_dscli
from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, RARE_TESTS, cluster_file, node_file
from tests.support.node import RunningNode, read_existing, yrnode
from tests.support.rank_client import ask, url
from tests.support.revisions import read_file, run_command
from tests.support.vllm import read_external_hits
from tests.support.waiting import scale
from yrnode.model.cache_keys import SECRET_VARIABLE, CacheKeys
from yrnode.programs.known_secrets import read_environment
from yrnode.store.cache_keys import CACHE_KEYS_FILE

pytestmark = [pytest.mark.long, pytest.mark.heavy, pytest.mark.usefixtures("quick_commands")]
CLIENT = {"argv": ["sleep", "3600"], "nodes": ["n1"], "env": {"DS_WORKER_ADDR": "<address>:18481"}}
OTHER = {"argv": ["sleep", "3600"], "nodes": ["n1"]}


@pytest.fixture(scope="module")
def nodes() -> Iterator[RunningCluster]:
    """Both nodes start together, and their etcd has no certificates."""
    keys = {"checks": RARE_TESTS, "services": {"client": CLIENT, "other": OTHER}}
    file = cluster_file(2, cache=True).changed(keys | DEFAULT_WORKER_TIMES)
    with cluster(file, 2, ready=True) as started:
        yield started


def list_key_problems(node: RunningNode) -> list[str]:
    return [json.dumps(problem) for problem in node.status().get("problems", ()) if problem["kind"] == "cache-keys"]


def wait_for_hit(waiter: RunningNode, writer: str, reader: str) -> None:
    """Wait until the rank at the second URL loads a prompt that the first one has computed."""

    def is_hit() -> bool:
        prompt = " ".join(f"{time.time_ns()}-{i}" for i in range(100))
        before = read_external_hits(reader)
        for rank in (writer, reader):
            ask(rank, 60, prompt=prompt)
        return read_external_hits(reader) > before

    waiter.wait("a hit", is_hit, 90)


def wait_for_shared_cache(nodes: RunningCluster) -> None:
    nodes.wait_ready()
    wait_for_hit(nodes["n1"], url(nodes["n0"], "rank/serve/0"), url(nodes["n1"], "rank/serve/1"))


def replace_keys(nodes: RunningCluster, keys: CacheKeys) -> None:
    """Write them to etcd as the manual does."""
    node = nodes["n0"]
    key = f"/yrnode/{read_file(node)['cluster']}/cache-keys"
    words = [node.program, "etcdctl", "--config", node.config, "--node", node.name, "put", key]
    subprocess.run(words, input=keys.encode(), check=True, capture_output=True, timeout=scale(60))
    homes = [node.home for node in nodes.nodes.values()]
    nodes.wait("the new keys", lambda: all(read_key_variables(home) == keys.variables for home in homes))


def test_only_the_cluster_and_a_program_with_its_file_use_the_workers(nodes: RunningCluster, tmp_path: Path) -> None:
    first, second = nodes["n0"], nodes["n1"]
    path = second.home / CACHE_KEYS_FILE
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    sourced = subprocess.check_output(["sh", "-c", f"set -a; . {path}; env"], env={}, text=True)
    keys = dict(line.split("=") for line in sourced.splitlines() if line.startswith("DATASYSTEM"))
    assert keys == read_key_variables(first.home)

    assert use_worker(get_worker(first), keys, tmp_path, "k", "of the cluster") == "of the cluster"
    for env in ({}, keys | {SECRET_VARIABLE: "wrong"}):
        assert use_worker(get_worker(second), env, tmp_path, "k", "of another program") == REJECTED
    assert use_worker(get_worker(second), keys, tmp_path, "k") == "of the cluster"
    wait_for_shared_cache(nodes)
    run_command(first, "kv-check", "--count", "2")
    assert list_key_problems(first) == []

    secret = keys[SECRET_VARIABLE]
    holders = {name for name, pid in second.pids().items() if secret in read_environment(pid).values()}
    # The worker erases its variables.
    assert holders == {"rank/serve/1", "service/client"}
    texts = read_existing([*Path("/proc").glob("[0-9]*/cmdline"), *second.home.parent.rglob("*.log"), second.output])
    texts |= {
        name: second.cli(*name.split()).stdout for name in ("render", "status -o json", "logs worker", "events")
    }
    run_command(second, "collect", str(tmp_path / "archive.tar.gz"))
    with tarfile.open(tmp_path / "archive.tar.gz") as archive:
        texts |= {each.name: repr(archive.extractfile(each).read()) for each in archive if each.isfile()}
    assert any("/cache-keys" in text for name, text in texts.items() if name.endswith("etcd.jsonl"))
    assert [name for name, text in texts.items() if any(key in text for key in keys.values())] == []


def test_a_restarted_worker_serves_the_running_ranks(nodes: RunningCluster, tmp_path: Path) -> None:
    second = nodes["n1"]
    ranks, worker = nodes.pids("rank"), second.pids()["worker"]
    os.kill(worker, signal.SIGKILL)
    second.wait("a new worker", lambda: second.pids()["worker"] not in (worker, None))
    wait_for_shared_cache(nodes)
    assert nodes.pids("rank") == ranks
    assert use_worker(get_worker(second), {}, tmp_path, "k") == REJECTED


def test_the_keys_outlast_the_disk_of_the_only_member_of_etcd(nodes: RunningCluster) -> None:
    first, second = nodes["n0"], nodes["n1"]
    keys, service = read_key_variables(second.home), second.pids()["service/client"]
    first.kill_everything()
    shutil.rmtree(first.home.parent)
    first.start()
    first.wait("the keys", lambda: read_key_variables(first.home), 120)
    wait_for_shared_cache(nodes)
    assert read_key_variables(first.home) == read_key_variables(second.home) == keys
    assert (second.pids()["service/client"], list_key_problems(second)) == (service, [])


def test_the_keys_are_rotated_while_their_users_are_stopped(nodes: RunningCluster, tmp_path: Path) -> None:
    first, second = nodes["n0"], nodes["n1"]
    previous = read_key_variables(first.home)
    targets = ((second, "serve"), (second, "service/client"), (first, "worker"), (second, "worker"))
    for node, target in targets:
        run_command(node, "stop", target)
    nodes.wait("their end", lambda: not any(map(any, (nodes.pids(kind).values() for kind in ("rank", "worker")))))
    replace_keys(nodes, CacheKeys("29990101T000000Z", "1" * 64))
    for node, target in reversed(targets):
        run_command(node, "start", target)
    wait_for_shared_cache(nodes)
    assert use_worker(get_worker(first), previous, tmp_path, "k") == REJECTED


def test_ranks_with_keys_that_have_given_way_are_reported(nodes: RunningCluster) -> None:
    """A node that was cut off brings back the older pair."""
    first = nodes["n0"]
    workers = nodes.pids("worker")
    replace_keys(nodes, CacheKeys("20000101T000000Z-2", "2" * 64))
    clients = ("rank/serve/0", "rank/serve/1", "service/client")
    first.wait("a problem for each client", lambda: len(list_key_problems(first)) == len(clients))
    status = first.cli("status").stdout
    assert all(text in status for text in ("rejects its keys", *(f"yrnode restart {name}" for name in clients)))
    nodes.wait("new workers", lambda: not {None, *workers.values()} & {*nodes.pids("worker").values()}, 120)
    for target in ("serve", "service/client"):
        run_command(nodes["n1"], "restart", target)
    wait_for_shared_cache(nodes)
    first.wait("the end of the problem", lambda: not list_key_problems(first))


def test_keys_of_the_file_reach_the_standby_of_another_user(tmp_path: Path) -> None:
    own = CacheKeys("own-access-key", "own-secret-key")
    flags = {"datasystem.args.system_access_key": own.access_key, "datasystem.args.system_secret_key": own.secret_key}
    group = {"groups.serve.standby": True, "groups.serve.user": system_users()[0]}
    with yrnode(node_file(cache=True, checks=RARE_TESTS).changed(flags | group), start=False) as node:
        node.start(prefix=opened(node))
        node.wait_ready()
        assert use_worker(get_worker(node), own.variables, tmp_path, "k", "value") == "value"
        assert use_worker(get_worker(node), {}, tmp_path, "k") == REJECTED
        run_command(node, "kv-check", "--count", "2")
        ranks = ("rank/serve/0", "rank/serve/1")
        node.wait(
            "standbys", lambda: all((node.component(r)["standby"] or {}).get("state") == "waiting" for r in ranks)
        )
        standbys = [node.component(rank)["standby"]["pid"] for rank in ranks]
        os.kill(node.pids()[ranks[0]], signal.SIGKILL)
        node.wait("the standbys as ranks", lambda: [node.pids()[rank] for rank in ranks] == standbys)
        node.wait_ready()
        wait_for_hit(node, *(url(node, rank) for rank in ranks))


def test_a_worker_that_cannot_get_the_keys_works_and_is_reported(tmp_path: Path) -> None:
    file = node_file(cache=True, checks=RARE_TESTS).changed({"bin.dscli": str(write_isolated_dscli(tmp_path))})
    with yrnode(file, ready=True) as node:
        wait_for_hit(node, url(node, "rank/serve/0"), url(node, "rank/serve/1"))
        assert use_worker(get_worker(node), {}, tmp_path, "k", "value") == "value"
        node.wait("the problem", lambda: "accepts every client" in "".join(list_key_problems(node)))
