"""The real scheduler gets no long test prompt while its KV cache is nearly full."""

import pytest

from tests.support import full_cache, vllm
from tests.support.ascend_cluster import READY_S
from tests.support.full_cache import RANK
from tests.support.node import yrnode
from yrnode.programs.vllm.client.engine_metrics import sum_values

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1200)]
FREE_BLOCKS = 24
"""A test prompt would still fit, so that the engine would compute and count it."""
RUNS = 100
"""Of the check. They are ten of its periods."""


def count_long_prompts(base):
    lines = vllm.page(base).split(b"\n")
    steps = b"vllm:iteration_tokens_total_bucket{"
    return sum_values(lines, steps, b'le="+Inf"') - sum_values(lines, steps, b'le="256.0"')


@pytest.mark.releases("0.23.0.post1", "0.26.0rc1")
def test_no_long_prompt_reaches_a_nearly_full_engine(lab):
    with yrnode(full_cache.build_file(lab).changed({"checks": {"rank.cache": {"period": "1s"}}})) as node:
        node.wait_ready(READY_S)
        base = vllm.url(node, RANK)

        def read_check():
            return node.component(RANK)["checks"]["cache"]

        def wait_for_runs(count):
            last = read_check()["run_count"] + count
            node.wait("more runs of the check", lambda: read_check()["run_count"] >= last, 120)

        node.wait("long prompts for an engine with room", lambda: count_long_prompts(base) > 4)
        with full_cache.fill_cache(base, FREE_BLOCKS):
            # A prompt that was admitted beside that of the client ends first.
            wait_for_runs(10)
            before = count_long_prompts(base)
            wait_for_runs(RUNS)
            assert count_long_prompts(base) == before
            assert "KV cache is nearly full" in read_check()["detail"]
        node.wait("the next long prompt", lambda: count_long_prompts(base) > before)
        assert not node.find_events("unhealthy")
