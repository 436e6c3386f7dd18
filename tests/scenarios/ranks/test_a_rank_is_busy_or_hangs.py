"""A rank that does not deliver is restarted. One that works, waits for another one or sleeps is not."""

import math
import os
import re
import signal
import tarfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.scenarios.ranks.observations import (
    QUICK_RESTARTS,
    expect_restart,
    get_generation,
    get_last_event_number,
    list_events_after,
    wait_for_generation,
)
from tests.support.cluster import cluster
from tests.support.cluster_file import NO_PROBES, cluster_file, node_file
from tests.support.counting_client import open_request
from tests.support.crowd import crowd
from tests.support.node import open_url, yrnode
from tests.support.rank_client import Watched, ask, check, core, url
from tests.support.shared_stack import shared_stack
from tests.support.vllm_package import install_fake_vllm
from tests.support.waiting import scale, scale_timeout

WINDOWS = {f"yrnode.policy.ranks.delivery.{name}": scale(2) for name in ("ERRORS_S", "START_FAULT_S")}
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands"), pytest.mark.windows(WINDOWS)]
FIRST, SECOND = "rank/serve/0", "rank/serve/1"
STALL_LIMIT_S = 6
LONG_WORK_S = scale(STALL_LIMIT_S + 2)
"""So long that yrnode would have restarted a rank without progress."""
CHECKS = {
    "rank.progress": {"period": "500ms", "stall_timeout": scale_timeout(STALL_LIMIT_S)},
    "rank.canary": {"period": "2s", "timeout": scale_timeout(2)},
    **NO_PROBES,
}
SEATS, TOKEN_S, PREFILL_RATE = 2, 0.05, 500
ONE_STEP = {"max-num-batched-tokens": "200k", "max-model-len": "200k", "fake-prefill-rate": PREFILL_RATE}
"""The flags with which a rank computes any prompt in a single step."""
IMPATIENT_S = 2
"""The timeout of clients that come and go."""


@shared_stack
def node(faults):
    """Neither of its two ranks begins a request while the other one is full."""
    args = {
        "max-num-seqs": SEATS,
        "max-num-batched-tokens": 128,
        "additional-config": {"enable_balance_scheduling": True},
        "shutdown-timeout": 1,
        "fake-token-time": TOKEN_S,
        "fake-prefill-rate": PREFILL_RATE,
        "fake-faults": faults,
    }
    file = node_file(args=args, checks=CHECKS, restarts=QUICK_RESTARTS)
    with yrnode(file.changed({"groups.serve.env.VLLM_SERVER_DEV_MODE": 1})) as node:
        yield node


def create_prompt(prefill_s):
    return " ".join(["word"] * math.ceil(prefill_s * PREFILL_RATE))


def test_a_prefill_of_many_steps_fails_no_check(node):
    with Watched(node) as watched:
        answer = ask(url(node), scale(60), prompt=create_prompt(LONG_WORK_S), max_tokens=1)
    assert answer["usage"]["prompt_tokens"] >= LONG_WORK_S * PREFILL_RATE
    assert watched.failed == set()


def test_a_saturated_rank_fails_no_check(node):
    """The last clients wait in its queue for longer than the stall limit."""
    turns = 3
    clients, tokens = turns * SEATS, math.ceil(LONG_WORK_S / (turns - 1) / TOKEN_S)

    def has_queue():
        in_flight = re.match(r"(\d+) in flight", check(node, "progress", FIRST)[1])
        return in_flight and int(in_flight[1]) > SEATS

    with Watched(node) as watched, ThreadPoolExecutor(clients) as pool:
        answers = [pool.submit(ask, url(node, FIRST), scale(120), max_tokens=tokens) for _ in range(clients)]
        node.wait("a queue", has_queue)
        assert [answer.result()["usage"]["completion_tokens"] for answer in answers] == [tokens] * clients
    assert [failure for failure in watched.failed if failure.startswith(FIRST)] == []


def test_a_full_rank_fails_no_check_and_one_that_waits_for_it_is_not_restarted(node):
    full, waiting, tokens = url(node, FIRST), url(node, SECOND), math.ceil(LONG_WORK_S / TOKEN_S)
    with Watched(node) as watched, ThreadPoolExecutor() as pool:
        answers = [pool.submit(ask, full, scale(120), max_tokens=tokens) for _ in range(SEATS)]
        with crowd(1, partial(ask, waiting, scale(120))):
            assert [answer.result()["usage"]["completion_tokens"] for answer in answers] == [tokens] * SEATS
    assert [failure for failure in watched.failed if failure.startswith(FIRST)] == []


def test_a_sleeping_rank_is_named_and_not_restarted(node):
    generation, bases = get_generation(node), [url(node, rank) for rank in (FIRST, SECOND)]

    def post_to_all(path):
        for base in bases:
            open_url(urllib.request.Request(base + path, b""), timeout=scale(60)).close()

    post_to_all("/sleep")
    node.wait("the headline", lambda: "asleep" in node.status()["service"]["headline"])
    with crowd(2, partial(ask, bases[0], IMPATIENT_S)) as results:
        node.wait("clients that wait beyond the stall limit", lambda: len(results) / 2 * IMPATIENT_S >= LONG_WORK_S)
    post_to_all("/wake_up")
    wait_for_generation(node, generation)


def test_a_frozen_engine_is_restarted_and_its_requests_end(node):
    pid = core(node, SECOND)
    with ThreadPoolExecutor() as pool, expect_restart(node) as restart:
        calls = [pool.submit(ask, url(node), scale(60), max_tokens=5000) for _ in range(SEATS)]
        node.wait("load", lambda: check(node, "progress")[1].startswith(f"{SEATS} in flight"))
        os.kill(pid, signal.SIGSTOP)
    assert (restart["reason"], restart["culprit"]) == ("hung", SECOND)
    assert "frozen" in restart["message"]
    assert str(pid) in restart["detail"]
    assert "length" not in [call.exception() or call.result()["choices"][0]["finish_reason"] for call in calls]
    assert not os.path.exists(f"/proc/{pid}")


def test_held_blocks_restart_the_group_while_clients_come_and_go(node, faults):
    number = get_last_event_number(node)
    with crowd(3, partial(ask, url(node, SECOND), IMPATIENT_S)), expect_restart(node) as restart:
        (faults / "1.scheduler").write_text("leak")
    assert "KV cache 100 % full" in restart["message"]
    warnings = [event for event in list_events_after(node, number) if event["type"] == "unhealthy"]
    assert "answers nothing" in str(warnings)


def test_errors_restart_the_group_and_so_does_a_freeze_in_the_next_start(node, faults):
    generation, number = get_generation(node), get_last_event_number(node)
    (faults / "0.engine-start").write_text("freeze")
    (faults / "1.api").write_text("raise a planted error")
    first = node.wait_for_event("serve", "group-restarting", number)
    assert "a planted error" in str(first)
    assert "frozen in its start" in str(node.wait_for_event("serve", "group-restarting", first["seq"]))
    wait_for_generation(node, generation + 2)
    assert ask(url(node, SECOND), scale(60))["choices"]


def test_a_step_beyond_the_limit_causes_one_restart_with_stacks_and_is_then_answered(tmp_path):
    file = node_file(
        args={**ONE_STEP, "shutdown-timeout": 1},
        checks={**CHECKS, "rank.generate": {"period": "1s", "timeout": scale_timeout(1)}},
        bin={"vllm": install_fake_vllm(tmp_path, "0.35.0")},
    )
    with yrnode(file, ready=True) as node:
        node.wait("vLLM's own test", lambda: "200" in check(node, "generate", FIRST)[1])
        # This version has no watchdog, so the next start must not get its flag.
        install_fake_vllm(tmp_path, "0.32.0")
        endless = open_request(url(node, FIRST), prompt=create_prompt(prefill_s=200), max_tokens=1)
        with endless, expect_restart(node) as restart:
            node.wait("its failure", lambda: "probe_timeout" in check(node, "generate", FIRST)[1])
        assert "1 request" in restart["message"]
        assert re.search(r"\.py:\d+.*/stacks", restart["detail"])
        assert f"the next limit is {2 * scale(STALL_LIMIT_S):.0f} s" in restart["detail"]

        assert node.cli("collect", str(tmp_path / "a.tar.gz"), timeout=120).returncode == 0
        with tarfile.open(tmp_path / "a.tar.gz") as archive:
            dumps = [archive.extractfile(name) for name in archive.getnames() if "STACK_DUMP" in name]
            assert any(dump and b"simulate_prefill" in dump.read() for dump in dumps)

        # The new daemon has not seen the stall, and the next attempt reaches the other rank.
        node.kill()
        node.start()
        node.wait_ready()
        node.wait("the checks", lambda: check(node, "health")[0] == check(node, "progress")[0] == "ok")
        prompt = f"{time.time_ns()} {create_prompt(LONG_WORK_S)}"
        assert ask(url(node), scale(90), prompt=prompt, max_tokens=1)["choices"][0]["finish_reason"] == "length"
        assert get_generation(node) == 2
        node.wait("no failure without the endpoint", lambda: "this vLLM has no" in check(node, "generate")[1])


def test_the_doubled_limit_reaches_another_node():
    with cluster(cluster_file(2, args={**ONE_STEP, "shutdown-timeout": 1}, checks=CHECKS), 2, ready=True) as nodes:
        first, other = nodes["n0"], nodes["n1"]
        with open_request(url(first, FIRST), prompt=create_prompt(prefill_s=200), max_tokens=1):
            nodes.wait("the restart", lambda: nodes.get_generations() == {(2, "running")}, 90)
        nodes.wait_ready()
        assert f"the next limit is {2 * scale(STALL_LIMIT_S):.0f} s" in other.get_restart_cause()

        # The next attempt reaches the other node, whose new daemon has not seen the stall.
        other.kill()
        other.start()
        nodes.wait_ready()
        nodes.wait("the checks", lambda: check(other, "health")[0] == check(other, "progress")[0] == "ok")
        prompt = create_prompt(prefill_s=1.5 * scale(STALL_LIMIT_S))
        assert ask(url(other), scale(90), prompt=prompt, max_tokens=1)["choices"][0]["finish_reason"] == "length"
        assert nodes.get_running_generation() == 2
