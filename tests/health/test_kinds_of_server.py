"""Servers that generate no text, or listen on a Unix socket, are tested, drained and healed like all others."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator

import pytest

from tests.support.cluster_file import fake_group, node_file
from tests.support.etcd import free_ports
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import check, core

pytestmark = pytest.mark.long
GROUPS = {
    "embedding": {"runner": "pooling", "uds": "api.sock"},
    "score": {"fake-task": "score"},
    "transcription": {"fake-task": "transcription"},
    "encoder": {"ec-transfer-config": {"ec_role": "ec_producer"}},
    "completion": {"uds": "api.sock"},
}
"""Each has the name of its kind."""


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    """It has a cache, because the check of the cache must recognize each kind."""
    ports = free_ports(len(GROUPS))
    groups = {
        name: fake_group({"n0": 1}, ports[at], cache=True, args=args, devices={"n0": [at]})
        for at, (name, args) in enumerate(GROUPS.items())
    }
    with yrnode(node_file(cache=True, groups=groups)) as node:
        node.wait_ready(180)
        yield node


def wait_for_detail(node: RunningNode, name: str, kind: str, text: str) -> None:
    node.wait(f"{text} in {name}", lambda: text in check(node, name, f"rank/{kind}/0")[1], 120)


@pytest.mark.parametrize("kind", GROUPS)
def test_each_kind_answers_its_test_request(node: RunningNode, kind: str) -> None:
    node.wait("an answer", lambda: (c := check(node, "canary", f"rank/{kind}/0"))[0] == "ok" and f"{kind}: " in c[1])
    # A single rank has no other whose prompt it could load.
    reason = "no other rank of the group" if kind == "completion" else "generates no text"
    wait_for_detail(node, "cache", kind, reason)


def test_verify_reaches_all_of_them(node: RunningNode) -> None:
    report = json.loads(node.cli("verify", "-o", "json", timeout=180).stdout)
    assert {name: rank["completion"] for name, rank in report["ranks"].items()} == {
        f"rank/{kind}/0": "ok" for kind in GROUPS
    }
    assert report["good"]
    assert report["ranks"]["rank/completion/0"]["local_queries"] > 0


def test_the_status_shows_the_socket(node: RunningNode) -> None:
    wait_for_detail(node, "health", "completion", f"{node.home}/rank-completion-0/api.sock/health: HTTP 200")


def test_a_frozen_engine_is_restarted_although_its_socket_remains(node: RunningNode) -> None:
    seq, pid = node.events()[-1]["seq"], node.pids()["rank/embedding/0"]
    os.kill(core(node, "rank/embedding/0"), signal.SIGSTOP)
    assert node.wait_for_event("embedding", "group-restarting", seq)["reason"] == "hung"
    node.wait(
        "a new rank", lambda: (c := node.component("rank/embedding/0"))["state"] == "ready" and c["pid"] != pid, 120
    )


def test_a_drain_counts_requests_through_the_socket(node: RunningNode) -> None:
    """If it could not, it would wait for its timeout."""
    done = node.cli("drain", "--yes", "--timeout", "1h", timeout=180)
    assert done.returncode == 0, done.stderr
    node.wait("stopped ranks", lambda: node.component("rank/completion/0")["state"] == "stopped", 120)
