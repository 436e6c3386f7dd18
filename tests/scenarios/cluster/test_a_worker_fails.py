"""The worker of a single node freezes, is killed or stopped, or loses its connection to a rank."""

from __future__ import annotations

import json
import os
import secrets
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import ask, check, url
from tests.support.revisions import run_command
from tests.support.shared_stack import shared_stack
from tests.support.split_ranks import find_worker
from tests.support.waiting import repeat_for, scale, scale_timeout
from yrnode.util.loop_monitor import LATE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

HEALTHY, BROKEN = "rank/serve/0", "rank/serve/1"
STALL_TIMEOUT_S = 5.0
CHECKS = {
    "rank.progress": {"period": "200ms", "stall_timeout": scale_timeout(STALL_TIMEOUT_S)},
    "rank.canary": {"period": "1s", "timeout": scale_timeout(2)},
    "rank.cache": {"period": "1s", "timeout": scale_timeout(2)},
}


@shared_stack
def node() -> Iterator[RunningNode]:
    with yrnode(
        node_file(cache=True, args={"shutdown-timeout": 1}, checks=CHECKS, restarts={"max_delay": "1s"})
    ) as node:
        yield node


def toggle_connection(node: RunningNode, rank: str) -> None:
    """Disconnect the rank from the cache, or connect it again."""
    os.kill(find_worker(node.pids()[rank]), signal.SIGUSR2)


def list_events_after(node: RunningNode, last: int) -> list[dict[str, Any]]:
    return [event for event in node.events() if event["seq"] > last]


def store_prompt(node: RunningNode, name: str = HEALTHY) -> str:
    """A prompt of several blocks that this rank has stored in the cache."""
    prompt = " ".join(secrets.token_hex(3) for _ in range(200))
    ask(url(node, name), 10, prompt=prompt)
    time.sleep(0.3)
    return prompt


def has_hit(node, name):
    status, detail = check(node, "cache", name)
    return status == "ok" and "tokens from the external cache" in detail


def test_idle_ranks_retrieve_prompts_that_the_other_has_stored(node: RunningNode) -> None:
    for name in (HEALTHY, BROKEN):
        node.wait("a hit", lambda n=name: has_hit(node, n), 20)


def test_a_lost_connection_of_an_idle_rank_is_reported_without_a_restart(node: RunningNode) -> None:
    """Requests with cache hits hang, but the canary is answered."""
    before, last = node.pids(), node.events()[-1]["seq"]
    toggle_connection(node, BROKEN)
    node.wait("a report", lambda: "short ones are answered" in check(node, "cache", BROKEN)[1])
    node.wait("other checks", lambda: check(node, "canary", BROKEN)[0] == check(node, "cache", HEALTHY)[0] == "ok")
    for _ in repeat_for(scale(STALL_TIMEOUT_S) + 1):
        assert node.pids() == before
    toggle_connection(node, BROKEN)
    node.wait("recovery", lambda: check(node, "cache", BROKEN)[0] == "ok")
    assert node.cli("verify", timeout=90).returncode == 0
    reported = [(e["type"], e["target"]) for e in list_events_after(node, last) if e.get("message") == "cache"]
    assert reported == [("check-failed", BROKEN), ("check-passed", BROKEN)]


def test_a_frozen_worker_under_load_restarts_without_the_ranks(node: RunningNode) -> None:
    before = node.pids()
    prompts = [store_prompt(node) for _ in range(3)]
    with ThreadPoolExecutor(len(prompts)) as pool:
        os.kill(before["worker"], signal.SIGSTOP)
        calls = [pool.submit(ask, url(node, BROKEN), scale(90), prompt=prompt) for prompt in prompts]
        node.wait("its detection", lambda: node.component("worker")["state"] != "ready", 20)
        node.wait_ready()
        assert [call.result()["usage"]["completion_tokens"] for call in calls] == [4, 4, 4]
    node.wait("hits again", lambda: has_hit(node, BROKEN))
    after = node.pids()
    assert after.pop("worker") != before.pop("worker")
    assert after == before


def test_a_stalled_daemon_reports_it_and_restarts_only_what_has_exited_meanwhile(node: RunningNode) -> None:
    stall_s = 8.0
    before, last, began = node.pids(), node.events()[-1]["seq"], time.monotonic()
    node.process.send_signal(signal.SIGSTOP)
    os.kill(before["worker"], signal.SIGKILL)
    time.sleep(stall_s)
    node.process.send_signal(signal.SIGCONT)
    (event,) = node.wait("the event", lambda: node.find_events("clock-changed"))
    seconds = float(event["message"].partition("stalled for ")[2].split()[0])
    assert stall_s - 1 <= seconds <= time.monotonic() - began + LATE_S + 1
    node.wait("another worker", lambda: node.component("worker")["pid"] not in (None, before["worker"]))
    node.wait_ready()
    node.wait("hits again", lambda: has_hit(node, BROKEN))
    assert node.pids() | {"worker": 0} == before | {"worker": 0}
    stops = [(e["target"], e["reason"]) for e in list_events_after(node, last) if e["type"] == "stopping"]
    assert stops == [("worker", "killed")]
    assert node.find_events("clock-changed") == [event]


def test_a_huge_request_in_etcd_does_not_start_a_stopped_worker(node: RunningNode) -> None:
    run_command(node, "stop", "worker")
    request = json.dumps({"seq": 1, "should_run": True, "requested_by": "x", "reason": "A" * 1_200_000})
    for target in ("all", "big"):
        key = f"/yrnode/{node.status()['cluster']}/requests/{target}"
        post(etcd_url(node), "kv/put", {"key": encoded(key), "value": encoded(request)})
    node.wait("the worker stopped", lambda: node.component("worker").get("state") == "stopped")
    node.kill()
    node.start()
    node.wait("another daemon", lambda: node.component("etcd").get("state") == "ready")
    worker = node.component("worker")
    assert (worker["state"], worker["should_run"]) == ("stopped", False)
    assert (node.home / "operator-requests.json").stat().st_size < 10_000
    assert node.cli("start", "worker", "--yes").returncode == 0
    node.wait_ready()
