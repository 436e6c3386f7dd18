"""Two replicas with real blocks, whose workers accept only the cluster's keys. The tests share one stack."""

import os

import pytest

from tests.support.ascend_cluster import READY_S, print_logs
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import BLOCK_TOKENS, A, B, block_cluster
from tests.support.cache_keys import REJECTED, use_worker
from tests.support.revisions import change_file, run_command

pytestmark = [pytest.mark.ascend, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]
BLOCKS = 8


@pytest.fixture(scope="module")
def cluster(lab):
    with block_cluster(lab) as started:
        started.wait_until_shared()
        yield started
        print_logs(started.nodes)


def test_a_block_hits_through_another_worker_that_rejects_clients_without_keys(cluster, tmp_path):
    for writer, reader in ((A, B), (B, A)):
        assert cluster.count_hits(reader, cluster.store(writer, BLOCKS) + "y") == BLOCKS * BLOCK_TOKENS
    prefix = cluster.nodes["n1"].namespace.prefix
    for node in cluster.file["nodes"].values():
        address = f"{node['address']}:{cluster.file['datasystem']['port']}"
        assert use_worker(address, {"PATH": os.environ["PATH"]}, tmp_path, "key", "value", prefix=prefix) == REJECTED


@pytest.mark.one_release
def test_a_rank_with_other_keys_serves_without_the_cache_and_is_reported(cluster):
    first, second = cluster.nodes["n0"], cluster.nodes["n1"]
    run_command(first, "stop", "b")
    second.wait("the stop", lambda: second.component("rank/b/0")["state"] == "stopped")
    change_file(
        first, {"groups.b.env.DATASYSTEM_ACCESS_KEY": "${HOME}", "groups.b.env.DATASYSTEM_SECRET_KEY": "${HOME}"}
    )
    run_command(first, "apply")
    run_command(first, "start", "b")
    second.wait("the start", lambda: second.component("rank/b/0")["state"] == "ready", READY_S)
    assert cluster.count_hits(B, cluster.store(A, BLOCKS) + "y") == 0
    second.wait("the problem", lambda: "the worker rejects its" in second.cli("status").stdout)
    print(second.cli("status").stdout)
    assert "the worker rejects its" in run_command(second, "cache", code=1)
