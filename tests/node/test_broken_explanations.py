"""A real daemon supervises and routes although every function of explain/ raises an exception."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.broken_explanations import BROKEN_EXPLANATIONS
from tests.support.routed_node import D, Node, P, split
from yrnode.process import instance_token

pytestmark = pytest.mark.long


def wait_until_routed(node: Node, rank: str, after: int) -> int:
    """Return the number of the event with which the router has got the rank's next instance."""
    ready = node.wait_for_event(rank, "ready", after)
    return node.wait_for_event(rank, "backend-added", ready["seq"])["seq"]


def kill_rank(node: Node, rank: str) -> None:
    """The status cannot be built, so it does not show the PID."""
    marked = instance_token.scan_marked_processes("", node.home)
    (processes,) = (found for mark, found in marked.items() if rank in mark)
    os.kill(next(p.pid for p in processes if p.pid == p.session_id), signal.SIGKILL)


def test_a_killed_rank_restarts_and_returns_to_the_router() -> None:
    node = Node(split(cache=True), "n0")
    try:
        node.start(prefix=BROKEN_EXPLANATIONS)
        node.wait("the API", lambda: node.get("/events?since=0")[0] == 200)
        node.wait_for_event("worker", "ready")
        seq = max(wait_until_routed(node, rank, 0) for rank in (P, D))
        assert node.get("/status")[0] == 500
        assert any("a defect in explain/" in event["message"] for event in node.find_events("reconcile-failed"))

        kill_rank(node, D)
        restart = node.wait_for_event("d", "group-restarting", seq)
        assert "SIGKILL" in restart["message"]
        seq = wait_until_routed(node, D, restart["seq"])
        assert node.find_events("incident-opened") == []

        # The command would follow a drain in the status.
        result = node.cli("restart", "p", "--drain", "0s", "--yes")
        assert result.returncode == 0, result.stderr
        wait_until_routed(node, P, seq)

        assert node.stop() == 0
        assert node.left() == []
    finally:
        node.close()
