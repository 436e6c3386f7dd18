"""The test requests of yrnode neither hold up clients nor change their figures."""

import contextlib
import re
import time

import pytest

from tests.support import recording_vllm, vllm
from tests.support.cluster_file import NO_PROBES, RARE_TESTS, node_file
from tests.support.counting_client import PERIOD_S, open_request, read_traffic, stream_answer
from tests.support.node import yrnode
from tests.support.routed_node import routed_file, running
from yrnode.programs.vllm.client.prompt_length import FIRST_WORDS

HISTORY_STEP_S = 2.0
WINDOWS = {
    "yrnode.model.traffic.STEP_S": HISTORY_STEP_S,
    "yrnode.programs.vllm.checks.engine_progress.IDLE_READING_PERIOD_S": 0.0,
}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
RANK = "rank/serve/0"
SEATS = 8
CACHE_TOKENS = 65536
ANSWER_TOKENS = 2300
"""Such an answer outlasts the test."""


def run_recording_rank(check, args=None):
    """Of the checks with long prompts, only this one runs, and often."""
    checks = NO_PROBES | {f"rank.{check}": {"period": "500ms", "timeout": "2s"}} if check else NO_PROBES
    file = node_file(1, cache=check == "cache", args=args, checks=checks)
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


@pytest.mark.parametrize("check", ["cache", "answers"])
@pytest.mark.parametrize(
    ("prompt_lengths", "figure", "least"),
    [
        pytest.param([CACHE_TOKENS - ANSWER_TOKENS - FIRST_WORDS // 2], "kv_cache_usage", 0.95, id="full-cache"),
        pytest.param([1] * (SEATS + 2), "waiting", 2, id="queue"),
    ],
)
def test_no_long_prompt_goes_to_an_engine_without_room(check, prompt_lengths, figure, least):
    args = {"max-model-len": CACHE_TOKENS, "max-num-batched-tokens": CACHE_TOKENS, "max-num-seqs": SEATS}
    with run_recording_rank(check, args | {"fake-token-time": 0.1}) as node, contextlib.ExitStack() as clients:
        node.wait("long prompts for an engine with room", lambda: count_long_prompts(node) > 2)
        for length in prompt_lengths:
            clients.enter_context(open_request(vllm.url(node, RANK), prompt=[1] * length, max_tokens=ANSWER_TOKENS))

        def has_no_room():
            total = read_traffic(node)["total"]
            return total["running"] and total[figure] >= least

        node.wait("an engine without room", has_no_room)
        wait_for_new_run(node, check)
        before = count_long_prompts(node)
        # A check runs ten times in its period, and `answers` sends its six kinds of probe in turn.
        last_run = count_runs(node, check) + 200
        node.wait("more runs", lambda: count_long_prompts(node) > before or count_runs(node, check) > last_run, 180)
        sent = count_long_prompts(node) - before
        node.wait("the same state", has_no_room)
        assert sent == 0, f"{sent} long test prompts reached an engine with {read_traffic(node)['total']}"


@pytest.mark.parametrize("check", [None, "answers"], ids=["canaries", "calibration"])
def test_the_tokens_of_short_answers_are_counted(check):
    requests, tokens = 12, 8
    with run_recording_rank(check) as node:
        wait_for_new_run(node, "progress")
        (endpoint,) = read_traffic(node)["endpoints"]
        for _ in range(requests):
            stream_answer(endpoint, tokens)
            time.sleep(PERIOD_S)
        # Tokens beside a test in flight are counted with a later reading.
        for _ in range(2):
            wait_for_new_run(node, "progress")
        steps = len(read_traffic(node)["history"])
        node.wait("the end of this step", lambda: len(read_traffic(node)["history"]) > steps)
        history = read_traffic(node)["history"]
    assert any(step["requests_per_s"] != 0 for step in history)
    assert sum(step["tokens_per_s"] for step in history) * HISTORY_STEP_S == pytest.approx(requests * tokens, rel=0.1)


def test_the_time_to_the_first_token_is_unknown_or_has_both_steps_of_the_sample_proxy():
    # One step falls into the bucket from 1 to 2.5 s even on a busy host, and two steps exceed the middle of that.
    step_s = 1.0
    group = {"args": {"fake-token-time": step_s}}
    file = routed_file({"serve": group, "other": group}, {"groups": ["serve", "other"]})
    with running(file.changed({"checks": RARE_TESTS | {"router.completion": {"mode": "off"}}})) as node:
        node.wait_members(serve="in", other="in")
        wait_for_new_run(node, "progress")
        (endpoint,) = read_traffic(node)["endpoints"]
        for _ in range(3):
            stream_answer(endpoint, 3)
        wait_for_new_run(node, "progress")
        total = read_traffic(node)["total"]
    assert total["requests_per_s"] != 0
    shown_s = total["first_token_s"]
    assert shown_s is None or shown_s >= 2 * step_s, f"{shown_s} s are shown for two steps of {step_s} s"
