"""Other weights under the same name roll out on two replicas with real blocks: no response is lost or wrong."""

import contextlib
import json
import shutil
import struct

import pytest

from tests.support.ascend_cluster import READY_S
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import RIGHT, WRONG, A, B, block_cluster, count_results
from tests.support.revisions import change_file, get_target, read_command_line, run_command

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.releases(*WITH_STORE),
    pytest.mark.one_release,
    pytest.mark.timeout(2400),
]


def write_weights(lab, model, version):
    """All versions have the same size, as fine-tunes do."""
    shutil.copytree(lab.get_model(), model, dirs_exist_ok=True)
    header = json.dumps({"__metadata__": {"version": str(version)}}).encode()
    (model / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header)


def use_model(model):
    return {f"groups.{group}.model": str(model) for group in "ab"}


@contextlib.contextmanager
def expect_right_responses(cluster, documents, model):
    """Send requests through the relay meanwhile. Afterwards both replicas run the model and share their blocks."""
    nodes = cluster.nodes
    workers = nodes.pids("worker")
    with cluster.under_load(documents, clients=2) as responses:
        yield
        nodes.wait_ready(READY_S)
    print(model, count_results(responses))
    assert responses
    assert [response for response in responses if response.result != RIGHT] == []
    assert {cluster.complete(base, document + "y").result for base in (A, B) for document in documents} == {RIGHT}
    assert [f" {model} " in read_command_line(pid) for pid in nodes.pids("rank").values()] == [True, True]
    assert nodes.pids("worker") == workers
    cluster.wait_until_shared()


def fail_rollout(node, model, faults):
    """Only the new revision has the fault, so the automatic rollback succeeds."""
    faults.mkdir()
    (faults / "load").write_text("raise")
    change_file(node, use_model(model) | {"groups.a.env.ASCEND_LAB_FAULTS": str(faults)})
    run_command(node, "apply")
    run_command(node, "rollout", "a", code=1, timeout=READY_S)
    assert get_target(node, "a")["returned"]


def test_no_response_is_lost_or_wrong(lab, tmp_path):
    first, second = tmp_path / "v1/glm", tmp_path / "v2/glm"
    write_weights(lab, first, 1)
    write_weights(lab, second, 2)
    # The blocks of the earlier weights must stay in the cache, or reading them could not fail this test.
    with block_cluster(lab, use_model(first) | {"datasystem.shared_memory": "2GB"}) as cluster:
        node = cluster.nodes["n0"]
        cluster.wait_until_shared()
        documents = [cluster.store(base, blocks=4) for base in (A, B)]

        with expect_right_responses(cluster, documents, second):
            change_file(node, use_model(second))
            run_command(node, "apply", "--rollout", timeout=READY_S)

        with expect_right_responses(cluster, documents, first):
            run_command(node, "apply", "--revision", "1", "--rollout", timeout=READY_S)

        write_weights(lab, second, 3)
        with expect_right_responses(cluster, documents, second):
            run_command(node, "apply", "--rollout", timeout=READY_S)

        with expect_right_responses(cluster, documents, second):
            fail_rollout(node, first, tmp_path / "faults")

        # The control: a restart keeps the seed, so weights that are overwritten in use find the wrong blocks.
        write_weights(lab, second, 4)
        old = node.component("rank/a/0")["pid"]
        run_command(node, "restart", "a", timeout=READY_S)
        node.wait("a new rank", lambda: node.component("rank/a/0").get("pid") not in (old, None), READY_S)
        cluster.nodes.wait_ready(READY_S)
        assert {cluster.complete(A, document + "z").result for document in documents} == {WRONG}
