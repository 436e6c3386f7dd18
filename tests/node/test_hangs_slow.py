"""Hangs, and what looks like them, with the default periods of the checks."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.node import RunningNode, cluster_text, yrnode
from tests.support.rank_client import Watched, ask, check, core, generation, hang_and_recover, url

pytestmark = pytest.mark.slow
STALL_TIMEOUT_S = 180.0


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with yrnode(cluster_text(extra_args=", max-num-seqs: 4, shutdown-timeout: 1"), ready=True) as node:
        yield node


@pytest.mark.parametrize("load", [0, 3])
def test_a_frozen_engine_is_restarted(node: RunningNode, thread_pool: ThreadPoolExecutor, load: int) -> None:
    before, pid = generation(node), core(node)
    calls = [thread_pool.submit(ask, url(node), 60, max_tokens=20_000) for _ in range(load)]
    if load:
        node.wait("load", lambda: check(node, "progress")[1].startswith("3 in flight"), 30)
    os.kill(pid, signal.SIGSTOP)
    _, restart = hang_and_recover(node, before, 60)
    assert "frozen" in restart["message"]
    for call in calls:
        call.exception(60)


def test_a_stall_of_70_s_causes_no_restart(node: RunningNode, thread_pool: ThreadPoolExecutor) -> None:
    pid = core(node)
    with Watched(node) as watched:
        busy = thread_pool.submit(ask, url(node), 200, max_tokens=3000)
        node.wait("load", lambda: "in flight" in check(node, "progress")[1], 30)
        os.kill(pid, signal.SIGUSR2)
        time.sleep(70)  # the stall that is tested
        os.kill(pid, signal.SIGUSR2)
        assert busy.result(60)["usage"]["completion_tokens"] == 3000
        node.wait("a good canary", lambda: check(node, "canary")[0] == "ok", 60)
    assert any("no progress for 6" in line for line in watched.failed)


def test_one_stuck_request_does_not_affect_others(node: RunningNode, thread_pool: ThreadPoolExecutor) -> None:
    with Watched(node):
        stuck = thread_pool.submit(ask, url(node), 150, prompt=f"[fake:stuck] {time.time_ns()}")
        status, detail = node.wait(
            "a report", lambda: (c := check(node, "progress")) and "requests stuck" in c[1] and c, 90
        )
        assert status == "fail"
        # A canary that is just being answered may be counted too.
        assert re.search(r"\([12] in flight\)", detail)
        began = time.monotonic()
        answered = 0
        while time.monotonic() - began < 45:
            answered += ask(url(node), 20)["usage"]["completion_tokens"] == 4
        assert answered > 10
        with pytest.raises(OSError, match="timed out"):
            stuck.result(160)
    node.wait("the end of the request", lambda: check(node, "progress") == ("ok", "idle"), 30)


def test_a_liveness_file_that_stops_changing_causes_no_restart(node: RunningNode) -> None:
    """A directory replaces the file, so that the worker cannot write it. The file alone proves nothing."""
    path = node.dir / "state/worker/liveness"
    try:
        with Watched(node) as watched:
            while not path.is_dir():
                # The worker creates it again within 0.1 s.
                path.unlink(missing_ok=True)
                with contextlib.suppress(FileExistsError):
                    path.mkdir()
            node.wait("a report", lambda: check(node, "liveness", "worker")[0] == "fail", 30)
            time.sleep(60)  # no restart, even after a long time
            assert check(node, "kv", "worker")[0] == "ok"
            assert node.status()["ready"]
    finally:
        path.rmdir()
    assert [line for line in watched.failed if not line.startswith("worker liveness")] == []
    node.wait("a new liveness file", lambda: check(node, "liveness", "worker")[0] == "ok", 30)


def test_a_saturated_rank_fails_no_check_for_three_minutes(
    node: RunningNode, thread_pool: ThreadPoolExecutor
) -> None:
    until = time.monotonic() + 180

    def client() -> None:
        while time.monotonic() < until:
            ask(url(node), 170, max_tokens=2000)

    with Watched(node) as watched:
        for future in [thread_pool.submit(client) for _ in range(24)]:
            future.result(400)
    assert watched.failed == set()


def test_an_engine_that_uses_cpu_without_progress_is_restarted(node: RunningNode) -> None:
    before = generation(node)
    os.kill(core(node), signal.SIGUSR2)
    took, restart = hang_and_recover(node, before, 300)
    assert took > STALL_TIMEOUT_S
    assert "no progress for 18" in restart["message"]
