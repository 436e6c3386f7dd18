"""After failed saves, the later chunks of a prompt save no block that has left its sliding window."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import BLOCK_TOKENS, RIGHT, A, B, block_cluster, count_results, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]
BLOCKS = 40


def test_each_prefix_of_such_a_prompt_gets_a_right_response(lab):
    keys = {"model": str(lab.get_model("hybrid")), "args.max-num-batched-tokens": 384, "args.max-num-seqs": 8}
    changes = {f"groups.{group}.{key}": value for group in "ab" for key, value in keys.items()}
    with block_cluster(lab, changes) as cluster:
        documents = [create_text(BLOCKS) for _ in range(2)]
        with cluster.fault("step", "sleep 0.6"), ThreadPoolExecutor(1) as pool:
            with cluster.fault("copy-out", ""):
                stored = pool.submit(cluster.complete_all, A, [document + "x" for document in documents])
                cluster.nodes.wait("a failed save", lambda: cluster.read_report("n0").calls["save"].failed)
            assert count_results(stored.result()) == {RIGHT: len(documents)}
        prefixes = [each[: blocks * BLOCK_TOKENS] for each in documents for blocks in range(3, BLOCKS, 3)]
        responses = [cluster.complete(B, prefix + "yz") for prefix in prefixes]
        assert count_results(responses) == {RIGHT: len(prefixes)}
        assert cluster.read_counter(B) > 0
