"""A hanging component is restarted if two checks agree. What only looks like a hang is reported.

The cluster file shortens the periods of the checks."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import RANK, Watched, ask, check, core, generation, hang_and_recover, url
from tests.support.waiting import scale

pytestmark = pytest.mark.long
STALL_S = 4.0
CHECKS = {
    "rank.engine": {"period": "200ms"},
    "rank.progress": {"period": "200ms", "stall_timeout": f"{STALL_S:g}s"},
    "rank.canary": {"period": "2s", "timeout": "1s"},
}
# One step of 256 prompt tokens takes 0.13 s.
ARGS = {"fake-prefill-rate": 2000, "max-num-batched-tokens": 256, "max-num-seqs": 4, "shutdown-timeout": 1}


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(args=ARGS, checks=CHECKS), ready=True) as node:
        yield node


def test_a_long_prefill_is_no_hang(node: RunningNode, thread_pool: ThreadPoolExecutor) -> None:
    words = " ".join(str(time.time_ns() + i)[-7:] for i in range(11_000))
    with Watched(node) as watched:
        began = time.monotonic()
        answer = ask(url(node), 60, prompt=words, max_tokens=1)
        took = time.monotonic() - began
    assert answer["usage"]["prompt_tokens"] >= 11_000
    assert took > STALL_S, "otherwise it could not be mistaken for a hang"
    assert watched.failed == set()


def test_a_saturated_rank_fails_no_check(node: RunningNode, thread_pool: ThreadPoolExecutor) -> None:
    until = time.monotonic() + STALL_S + 2
    slowest: list[float] = []

    def client() -> None:
        while time.monotonic() < until:
            began = time.monotonic()
            ask(url(node), 60, max_tokens=400)
            slowest.append(time.monotonic() - began)

    with Watched(node) as watched:
        for future in [thread_pool.submit(client) for _ in range(12)]:
            future.result(scale(90))
    assert max(slowest) > 1.0, "so that a canary exceeds its timeout"
    assert watched.failed == set()


def test_a_temporary_stall_is_reported_without_a_restart(node: RunningNode, thread_pool: ThreadPoolExecutor) -> None:
    pid = core(node)
    with Watched(node) as watched:
        busy = thread_pool.submit(ask, url(node), 60, max_tokens=500)
        node.wait("load", lambda: "in flight" in check(node, "progress")[1])
        os.kill(pid, signal.SIGUSR2)
        began = time.monotonic()
        node.wait("a late canary", lambda: check(node, "canary")[0] == "fail")
        node.wait("two thirds of a hang", lambda: time.monotonic() - began > STALL_S * 2 / 3)
        os.kill(pid, signal.SIGUSR2)
        assert busy.result(scale(30))["usage"]["completion_tokens"] == 500
        node.wait("a good canary", lambda: check(node, "canary")[0] == "ok")
    assert any("no progress for" in line for line in watched.failed)


def test_a_frozen_engine_with_requests_is_restarted(node: RunningNode, thread_pool: ThreadPoolExecutor) -> None:
    before, pid = generation(node), core(node)
    calls: list[Future[Any]] = [thread_pool.submit(ask, url(node), 60, max_tokens=5000) for _ in range(3)]
    node.wait("load", lambda: check(node, "progress")[1].startswith("3 in flight"))
    os.kill(pid, signal.SIGSTOP)
    _, restart = hang_and_recover(node, before, 60)
    assert restart["reason"] == "hung"
    assert "frozen" in restart["message"]
    assert str(pid) in restart["detail"]
    assert restart["culprit"] == RANK
    ends = [call.exception(60) or call.result()["choices"][0]["finish_reason"] for call in calls]
    assert "length" not in ends
    assert not os.path.exists(f"/proc/{pid}")
