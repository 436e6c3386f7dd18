"""A real node restarts what does not deliver, and nothing that does. The group is the same for all tests."""

from __future__ import annotations

import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file
from tests.support.crowd import crowd
from tests.support.rank_client import ask, generation, url
from tests.support.waiting import scale

WINDOWS = {"yrnode.policy.ranks.delivery.ERRORS_S": 3.0, "yrnode.policy.ranks.delivery.START_FAULT_S": 3.0}
pytestmark = [pytest.mark.long, pytest.mark.windows(WINDOWS)]
FIRST, SECOND = "rank/serve/0", "rank/serve/1"
ENV = {"VLLM_SERVER_DEV_MODE": 1}
BALANCED = {"additional-config": {"enable_balance_scheduling": True}}
CHECKS = {
    "rank.progress": {"period": "500ms", "stall_timeout": "10s"},
    "rank.canary": {"period": "2s", "timeout": "3s"},
    "rank.answers": {"mode": "off"},
}


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def node(faults):
    args = {"max-num-seqs": 2, "fake-token-time": 0.05, "fake-faults": faults, **BALANCED}
    file = cluster_file(1, ranks=2, args=args, checks=CHECKS)
    with cluster(file.changed({"groups.serve.env": ENV, "restarts.group_max_delay": "1s"}), 1, ready=True) as nodes:
        yield nodes["n0"]


def wait_for_restart(node, before: int) -> str:
    node.wait("the restart", lambda: generation(node) > before, 180)
    event = node.wait("its event", lambda: node.find_events("group-restarting")[before - 1 :])[0]
    return str(event)


def post(base: str, path: str) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(urllib.request.Request(base + path, b""), timeout=scale(60)).close()


def test_a_rank_that_waits_for_a_full_one_is_not_restarted(node) -> None:
    """The long responses take one and a half stall limits."""
    before, full, starved = generation(node), url(node, FIRST), url(node, SECOND)
    with ThreadPoolExecutor() as pool:
        long_answers = [pool.submit(ask, full, 300, max_tokens=300) for _ in range(2)]
        with crowd(1, partial(ask, starved, 300)):
            assert [answer.result()["usage"]["completion_tokens"] for answer in long_answers] == [300, 300]
    assert generation(node) == before


def test_a_sleeping_rank_is_named_and_not_restarted(node) -> None:
    before, bases = generation(node), [url(node, rank) for rank in (FIRST, SECOND)]
    for base in bases:
        post(base, "/sleep")
    node.wait("the headline", lambda: "asleep" in node.status()["service"]["headline"])
    with crowd(2, partial(ask, bases[0], 2)) as results:
        node.wait("clients that wait for longer than the stall limit", lambda: len(results) >= 14, 180)
    for base in bases:
        post(base, "/wake_up")
    node.wait_ready()
    assert generation(node) == before


def test_held_blocks_restart_the_group_while_clients_come_and_go(node, faults) -> None:
    before, base = generation(node), url(node, SECOND)
    (faults / "1.scheduler").write_text("leak")
    with crowd(3, partial(ask, base, 2)):
        assert "KV cache 100 % full" in wait_for_restart(node, before)
    assert any("answers nothing" in str(event) for event in node.find_events("unhealthy"))
    node.wait_ready(180)


def test_errors_restart_the_group_and_so_does_a_freeze_in_the_next_start(node, faults) -> None:
    before = generation(node)
    (faults / "0.engine-start").write_text("freeze")
    (faults / "1.api").write_text("raise a planted error")
    assert "a planted error" in wait_for_restart(node, before)
    assert "frozen in its start" in wait_for_restart(node, before + 1)
    node.wait_ready(180)
    assert ask(url(node, SECOND), 60)["choices"]
