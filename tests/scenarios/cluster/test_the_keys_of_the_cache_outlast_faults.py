"""A worker restarts, etcd loses its disk, or the keys change: the cache still serves only clients with the keys."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.scenarios.cluster.shared_cache import build_two_nodes, list_key_problems, wait_for_shared_cache
from tests.support.cache_keys import REJECTED, get_worker, read_key_variables, use_worker
from tests.support.cluster import RunningCluster, cluster
from tests.support.revisions import read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale
from yrnode.model.cache_keys import CacheKeys

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


@shared_stack
def nodes() -> Iterator[RunningCluster]:
    with cluster(build_two_nodes(), 2) as started:
        yield started


def replace_keys(nodes: RunningCluster, keys: CacheKeys) -> None:
    """Write them to etcd as the manual does."""
    node = nodes["n0"]
    key = f"/yrnode/{read_file(node)['cluster']}/cache-keys"
    words = [node.program, "etcdctl", "--config", node.config, "--node", node.name, "put", key]
    subprocess.run(words, input=keys.encode(), check=True, capture_output=True, timeout=scale(60))
    homes = [node.home for node in nodes.nodes.values()]
    nodes.wait("the new keys", lambda: all(read_key_variables(home) == keys.variables for home in homes))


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
