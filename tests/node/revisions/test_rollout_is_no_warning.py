"""A successful apply or rollout logs no warning, and its events have no reason of a failure."""

import pytest

from tests.node.revisions.blue_green import in_both_groups
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import running, two_replicas
from yrnode.model.cause import FAILURE_REASONS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


def test_a_rollout_of_groups_and_of_the_router():
    with running(two_replicas()) as node:
        node.wait_for_etcd()
        earlier_events = len(node.events())
        earlier_output = len(node.output.read_text())
        apply_changes(node, in_both_groups({"args.fake-token-time": 0.04}), "--rollout")
        apply_changes(node, {"router.env.A": "b"})
        run_command(node, "rollout", "router")
        node.wait_ready()
        events = node.events()[earlier_events:]
        assert [e["target"] for e in events if e["type"] == "revision-changed"] == ["blue", "green", "router"]
        assert {e["reason"] for e in events if e["type"].startswith("revision-")} == {"operator"}
        assert [e for e in events if e["reason"] in FAILURE_REASONS] == []
        assert "WARNING" not in node.output.read_text()[earlier_output:]
