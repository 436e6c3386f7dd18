"""Two replicas with real blocks: asynchronous loads, and other weights under the same name. They share one stack."""

import json
import shutil
import struct

import pytest

from tests.support.ascend_cluster import READY_S, print_logs
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import FAILED, RIGHT, TWO_WORKERS, A, B, block_cluster, count_results, create_text
from tests.support.revisions import change_file, read_command_line, run_command

pytestmark = [pytest.mark.ascend, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(2400)]


def write_weights(lab, model, version):
    """All versions have the same size, as fine-tunes do."""
    shutil.copytree(lab.get_model(), model, dirs_exist_ok=True)
    header = json.dumps({"__metadata__": {"version": str(version)}}).encode()
    (model / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header)


def use_model(model):
    return {f"groups.{group}.model": str(model) for group in "ab"}


@pytest.fixture(scope="module")
def cluster(lab, tmp_path_factory):
    """The two workers of the replica b end their loads in different steps."""
    model = tmp_path_factory.mktemp("v1") / "glm"
    write_weights(lab, model, 1)
    changes = {
        "groups.b.kv_connector.ascend_store.extra": {"load_async": True},
        # The blocks of the earlier weights must stay in the cache, or reading them could not fail a test.
        "datasystem.shared_memory": "2GB",
    }
    with block_cluster(lab, use_model(model) | TWO_WORKERS | changes) as started:
        started.wait_until_shared()
        yield started
        # The failure of a test does not reach a fixture.
        print_logs(started.nodes)


def test_blocks_are_freed_after_one_worker_has_failed_and_the_other_was_late(cluster):
    prompt = cluster.store(A) + create_text(2.2)
    with cluster.fault("copy-in.0", "0.2"), cluster.fault("copy-in.1", "sleep 3"):
        assert cluster.complete(B, prompt).result == FAILED
    assert [cluster.complete(base, prompt).result for base in (B, A)] == [RIGHT, RIGHT]
    cluster.nodes.wait("free blocks", lambda: cluster.read_counter(B, "kv_cache_usage_perc") == 0)
    cluster.wait_until_shared()


@pytest.mark.one_release
def test_a_rollout_of_other_weights_loses_no_response_and_gives_no_wrong_one(lab, cluster, tmp_path):
    """It comes last, because the replicas end with different weights."""
    nodes, node, model = cluster.nodes, cluster.nodes["n0"], tmp_path / "glm"
    write_weights(lab, model, 2)
    workers = nodes.pids("worker")
    documents = [cluster.store(base, blocks=4) for base in (A, B)]
    unread = cluster.store(A, blocks=4)
    with cluster.under_load(documents, clients=2) as responses:
        change_file(node, use_model(model))
        run_command(node, "apply")
        run_command(node, "rollout", "a", timeout=READY_S)
        nodes.wait_ready(READY_S)
    print(count_results(responses))
    assert responses
    assert [response for response in responses if response.result != RIGHT] == []
    assert {cluster.complete(base, document + "y").result for base in (A, B) for document in documents} == {RIGHT}
    assert [f" {model} " in read_command_line(pid) for pid in nodes.pids("rank").values()] == [True, False]
    assert nodes.pids("worker") == workers
    assert cluster.count_hits(B, unread + "y"), "the blocks of the earlier weights are still in the cache"

    # A restart keeps the seed, so only the samples of the weights keep these blocks apart.
    write_weights(lab, model, 3)
    old = node.component("rank/a/0")["pid"]
    run_command(node, "restart", "a", timeout=READY_S)
    node.wait("a new rank", lambda: node.component("rank/a/0").get("pid") not in (old, None), READY_S)
    nodes.wait_ready(READY_S)
    assert {cluster.complete(A, document + "z").result for document in documents} == {RIGHT}
