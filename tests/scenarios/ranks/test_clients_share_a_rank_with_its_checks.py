"""The test requests of yrnode neither hold up clients nor change their figures."""

import contextlib
import re
import time

import pytest

from tests.support import recording_vllm, vllm
from tests.support.cluster_file import NO_PROBES, node_file
from tests.support.counting_client import PERIOD_S, open_request, read_traffic, stream_answer
from tests.support.node import yrnode
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS

HISTORY_STEP_S = 2.0
WINDOWS = {
    "yrnode.model.traffic.STEP_S": HISTORY_STEP_S,
    "yrnode.programs.vllm.checks.engine_progress.IDLE_SAMPLE_PERIOD_S": 0.0,
}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
RANK = "rank/serve/0"
CACHE_TOKENS = 65536
ANSWER_TOKENS = 2300
"""Such an answer outlasts the test."""


def run_recording_rank(args=None):
    """Of the checks with long prompts, only `answers` runs, and often."""
    file = node_file(1, args=args, checks=NO_PROBES | {"rank.answers": {"period": "500ms", "timeout": "2s"}})
    return yrnode(file.changed({"bin.vllm": ["python", recording_vllm.__file__]}), ready=True)


def count_long_prompts(node):
    lengths = re.findall(rf"{recording_vllm.RECORD}(\d+)\n", (node.dir / "log/rank-serve-0.log").read_text())
    return sum(int(length) >= FIRST_WORDS for length in lengths)


def count_runs(node, check):
    return node.component(RANK)["checks"][check]["run_count"]


def wait_for_new_run(node, check):
    """The run that ends first may have begun earlier."""
    runs = count_runs(node, check)
    node.wait(f"a new run of {check}", lambda: count_runs(node, check) >= runs + 2)


def test_no_long_prompt_goes_to_an_engine_without_room():
    args = {"max-model-len": CACHE_TOKENS, "max-num-batched-tokens": CACHE_TOKENS, "fake-token-time": 0.1}
    with run_recording_rank(args) as node, contextlib.ExitStack() as clients:
        node.wait("long prompts for an engine with room", lambda: count_long_prompts(node) > 2)
        prompt = [1] * (CACHE_TOKENS - ANSWER_TOKENS - FIRST_WORDS // 2)
        clients.enter_context(open_request(vllm.url(node, RANK), prompt=prompt, max_tokens=ANSWER_TOKENS))

        def has_no_room():
            total = read_traffic(node)["total"]
            return total["running"] and total["kv_cache_usage"] >= 0.95

        node.wait("an engine without room", has_no_room)
        wait_for_new_run(node, "answers")
        before = count_long_prompts(node)
        # A check runs ten times in its period, and `answers` sends its six kinds of probe in turn.
        last_run = count_runs(node, "answers") + 200
        node.wait(
            "more runs", lambda: count_long_prompts(node) > before or count_runs(node, "answers") > last_run, 180
        )
        sent = count_long_prompts(node) - before
        node.wait("the same state", has_no_room)
        assert sent == 0, f"{sent} long test prompts reached an engine with {read_traffic(node)['total']}"


def test_the_tokens_of_short_answers_are_counted_during_a_calibration():
    requests, tokens = 12, 8
    with run_recording_rank() as node:
        wait_for_new_run(node, "progress")
        (endpoint,) = read_traffic(node)["endpoints"]
        for _ in range(requests):
            stream_answer(endpoint, tokens)
            time.sleep(PERIOD_S)
        # Tokens beside a test in flight are counted with a later sample.
        for _ in range(2):
            wait_for_new_run(node, "progress")
        steps = len(read_traffic(node)["history"])
        node.wait("the end of this step", lambda: len(read_traffic(node)["history"]) > steps)
        history = read_traffic(node)["history"]
    assert any(step["requests_per_s"] != 0 for step in history)
    assert sum(step["tokens_per_s"] for step in history) * HISTORY_STEP_S == pytest.approx(requests * tokens, rel=0.1)
