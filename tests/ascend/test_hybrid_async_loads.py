"""Asynchronous loads of a model with two KV cache groups, whose failures vllm-ascend hides before 0.35."""

import pytest

from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import FAILED, RIGHT, TWO_WORKERS, A, B, block_cluster, count_results, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]


def test_a_cancelled_and_a_failed_load_of_a_hybrid_model_give_no_wrong_response(lab):
    changes = {}
    for group in "ab":
        changes[f"groups.{group}.model"] = str(lab.get_model("hybrid"))
        changes[f"groups.{group}.args.num-gpu-blocks-override"] = 145
        changes[f"groups.{group}.kv_connector.ascend_store.extra"] = {"load_async": True}
    with block_cluster(lab, TWO_WORKERS | changes) as cluster:
        ranks = cluster.nodes.pids("rank")
        cluster.nodes.wait("a hit", lambda: cluster.count_hits(B, cluster.store(A) + "y"), 10)

        document = cluster.store(A, blocks=30)
        # Each needs its blocks in both groups, so together they need those into which the document is copied.
        prompts = [create_text(17.2) for _ in range(4)]
        with cluster.fault("copy-in", "sleep 3"):
            assert "Timeout" in cluster.complete(B, document + "y", seconds=1).detail
            assert cluster.is_loading("n1")
            responses = cluster.complete_all(B, prompts, tokens=30)
        responses += cluster.complete_all(B, prompts)

        prompt = cluster.store(A) + create_text(2.2)
        with cluster.fault("copy-in.1"):
            assert cluster.complete(B, prompt).result == FAILED
        responses += [cluster.complete(base, prompt) for base in (B, A)]

        assert count_results(responses) == {RIGHT: len(responses)}
        cluster.wait_for_free_blocks()
        assert cluster.nodes.pids("rank") == ranks
