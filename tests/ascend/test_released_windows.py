"""After failed saves, the later chunks of a prompt save no block that has left its sliding window."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import BLOCK_TOKENS, RIGHT, A, B, block_cluster, count_results, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]
BLOCKS = 40


def test_each_prefix_of_such_a_prompt_gets_a_right_response(lab):
    flags = {"max-num-batched-tokens": 384, "max-num-seqs": 8, "max-model-len": 5376, "num-gpu-blocks-override": 56}
    keys = {"model": str(lab.get_model("hybrid"))} | {f"args.{flag}": value for flag, value in flags.items()}
    changes = {f"groups.{group}.{key}": value for group in "ab" for key, value in keys.items()}
    # Without the breaker, the first save after the fault succeeds.
    with block_cluster(lab, changes | {"datasystem.breaker.enabled": False}) as cluster:
        document = create_text(BLOCKS)

        def has_reused_blocks():
            """Both groups need a block for each 128 tokens, so the window's first ones are reused by then."""
            return cluster.read_counter(A, "kv_cache_usage_perc") > 0.65

        with cluster.fault("step", "sleep 1"), ThreadPoolExecutor(1) as pool:
            with cluster.fault("copy-out", ""):
                stored = pool.submit(cluster.complete, A, document + "x")
                cluster.nodes.wait("most of the prompt", has_reused_blocks)
            assert stored.result().result == RIGHT
        prefixes = [document[: blocks * BLOCK_TOKENS] for blocks in (*range(3, BLOCKS, 3), BLOCKS)]
        responses = [cluster.complete(B, prefix + "yz") for prefix in prefixes]
        assert count_results(responses) == {RIGHT: len(prefixes)}
        cluster.wait_until_shared()
