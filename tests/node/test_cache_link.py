"""A rank loses its connection to the external cache: requests with cache hits hang, short ones are answered."""

from __future__ import annotations

import os
import secrets
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import ask, check, generation, url
from tests.support.waiting import repeat_for, scale
from yrnode.process import process_table

pytestmark = pytest.mark.long

HEALTHY, BROKEN = "rank/serve/0", "rank/serve/1"
STALL_S = 5.0
CHECKS = {
    "rank.progress": {"period": "200ms", "stall_timeout": f"{STALL_S:g}s"},
    "rank.canary": {"period": "1s", "timeout": "1s"},
    "rank.cache": {"period": "1s", "timeout": "1s"},
}
LOST = "short ones are answered"


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(cache=True, args={"shutdown-timeout": 1}, checks=CHECKS), ready=True) as node:
        yield node


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool


def toggle_connection(node: RunningNode, *names: str) -> None:
    """Disconnect the ranks from the cache, or connect them again."""
    for name in names:
        leader = node.pids()[name]
        os.kill(
            next(p.pid for p in process_table.list_processes() if p.session_id == leader and "Worker" in p.comm),
            signal.SIGUSR2,
        )


def store_prompt(node: RunningNode, name: str = HEALTHY) -> str:
    """A prompt of several blocks that this rank has stored in the cache."""
    prompt = " ".join(secrets.token_hex(3) for _ in range(200))
    ask(url(node, name), 10, prompt=prompt)
    time.sleep(0.3)
    return prompt


def assert_no_restart(node: RunningNode, seconds: float) -> None:
    before = generation(node), node.pids()
    for _ in repeat_for(seconds):
        assert (generation(node), node.pids()) == before


def has_hit(node, name):
    status, detail = check(node, "cache", name)
    return status == "ok" and "tokens from the external cache" in detail


def test_idle_ranks_retrieve_prompts_that_the_other_has_stored(node: RunningNode) -> None:
    for name in (HEALTHY, BROKEN):
        node.wait("a hit", lambda n=name: has_hit(node, n), 20)


def test_a_lost_connection_of_an_idle_rank_is_reported_without_a_restart(node: RunningNode) -> None:
    toggle_connection(node, BROKEN)
    node.wait("a report", lambda: LOST in check(node, "cache", BROKEN)[1], 20)
    node.wait("other checks", lambda: check(node, "canary", BROKEN)[0] == check(node, "cache", HEALTHY)[0] == "ok")
    assert_no_restart(node, STALL_S + 1)
    toggle_connection(node, BROKEN)
    node.wait("recovery", lambda: check(node, "cache", BROKEN)[0] == "ok", 60)
    assert node.cli("verify", timeout=90).returncode == 0
    reported = [(e["type"], e["target"]) for e in node.events() if e.get("message") == "cache"]
    assert reported == [("check-failed", BROKEN), ("check-passed", BROKEN)]


def test_a_frozen_worker_under_load_restarts_without_the_ranks(node: RunningNode, pool: ThreadPoolExecutor) -> None:
    n, before = generation(node), node.pids()
    prompts = [store_prompt(node) for _ in range(3)]
    os.kill(before["worker"], signal.SIGSTOP)
    calls: list[Future[Any]] = [pool.submit(ask, url(node, BROKEN), 90, prompt=p) for p in prompts]
    node.wait("its detection", lambda: node.component("worker")["state"] != "ready", 20)
    node.wait_ready()
    assert [c.result(scale(90))["usage"]["completion_tokens"] for c in calls] == [4, 4, 4]
    node.wait("hits again", lambda: has_hit(node, BROKEN), 60)
    after = node.pids()
    assert after.pop("worker") != before.pop("worker")
    assert (after, generation(node)) == (before, n)
