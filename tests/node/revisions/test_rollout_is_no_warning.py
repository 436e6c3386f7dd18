"""A rollout behind vllm-router loses no request, logs no warning, and its events have no reason of a failure."""

import pytest

from tests.node.revisions.blue_green import in_both_groups
from tests.support.cluster_file import free_everywhere
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import VLLM_ROUTER, running, two_replicas
from tests.support.steady_client import SteadyClient
from yrnode.model.cause import FAILURE_REASONS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set; use make test-all")
def test_a_rollout_of_groups_and_of_the_router():
    with running(two_replicas(kind="vllm-router")) as node:
        node.wait_for_etcd()
        node.wait_members(blue="in", green="in")
        router, port = node.pids()["router"], free_everywhere(1)
        earlier_events = len(node.events())
        earlier_output = len(node.output.read_text())
        changes = {"groups.blue.port": port, **in_both_groups({"args.fake-token-time": 0.04})}
        with SteadyClient(node.router) as client:
            node.wait("first requests", lambda: client.completed >= 5)
            assert "OUTAGE" not in apply_changes(node, changes, "--rollout")
            node.wait_members(blue="in", green="in")
            sent = client.sent
            node.wait("last requests", lambda: client.sent >= sent + 5)
        client.assert_nothing_lost()
        assert node.url("rank/blue/0").endswith(f":{port}")
        assert node.pids()["router"] == router

        apply_changes(node, {"router.env.A": "b"})
        run_command(node, "rollout", "router")
        node.wait_ready()
        events = node.events()[earlier_events:]
        assert [e["target"] for e in events if e["type"] == "revision-changed"] == ["blue", "green", "router"]
        assert {e["reason"] for e in events if e["type"].startswith("revision-")} == {"operator"}
        assert [e for e in events if e["reason"] in FAILURE_REASONS] == []
        assert "WARNING" not in node.output.read_text()[earlier_output:]
