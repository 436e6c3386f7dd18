"""Clusters are upgraded and changed to `kind: relay`: replicas, and prefill and decode."""

import contextlib
import re
from functools import partial

import pytest

from tests.support.cluster_file import REMOVED
from tests.support.node import manage
from tests.support.releases import LAST_RELEASE, use_datasystem
from tests.support.revisions import apply_changes, change_file, run_command
from tests.support.routed_node import PROXY, VLLM_ROUTER, D, Node, P, connect_stages, running, split
from tests.support.several_routers import SeveralRouters, get_other
from tests.support.steady_client import SteadyClient
from tests.upgrade.upgraded_node import UpgradedMachine, start_old_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
TO_RELAY = {"router.kind": "relay", "router.script": REMOVED}


@pytest.fixture(scope="module")
def nodes():
    """The tests share them, in their order. Their client never retries, and has open streams."""
    if not VLLM_ROUTER:
        pytest.skip("YRNODE_VLLM_ROUTER is not set")
    first_day = {"router.relay": True, "generate_api_key": REMOVED, **use_datasystem()}
    with contextlib.closing(SeveralRouters(VLLM_ROUTER, first_day, partial(UpgradedMachine, LAST_RELEASE))) as found:
        yield found


def test_the_upgrade_and_the_change_lose_no_request(nodes):
    nodes.wait_serving()
    ranks = nodes.pids("rank/")
    with nodes.send_requests() as client:
        nodes["n2"].upgrade()
        nodes["n0"].upgrade()
        refusal = apply_changes(nodes["n2"], {"router.kind": "relay"}, code=1)
        assert "n1" in refusal
        change_file(nodes["n2"], {"router.kind": "vllm-router"})
        nodes["n1"].upgrade()
        nodes.wait_serving()
        assert not any(target["pending"] for target in nodes["n2"].status()["config"]["targets"])

        assert "OUTAGE" not in apply_changes(nodes["n2"], {"router.kind": "relay"}, "--rollout")
        nodes.wait_serving()
    client.assert_nothing_lost()
    assert nodes.pids("rank/") == ranks
    assert nodes.pids("relay") == {}
    assert [nodes[name].status()["router"]["kind"] for name in ("n0", "n1")] == ["relay", "relay"]


def test_the_streams_of_a_rank_that_the_release_has_started_survive_it(nodes):
    with nodes.send_requests() as client:
        nodes["n0"].send_signal("rank/blue/0")
        nodes.wait("its restart", lambda: nodes["n0"].status()["groups"]["blue"]["generation"] == 2)
        nodes.wait_serving()
    client.assert_nothing_lost()


def test_a_restart_of_the_router_and_a_drain_lose_no_request(nodes):
    holder = nodes.wait_serving()
    pid = nodes[holder].pids()["router"]
    with nodes.send_requests() as client:
        run_command(nodes[holder], "restart", "router")
        nodes.wait("a new router", lambda: nodes[holder].pids()["router"] not in (pid, None))
        assert nodes.wait_serving() == holder
        run_command(nodes[holder], "stop", "router")
        nodes.wait("its stop", lambda: nodes[holder].component("router")["state"] == "stopped")
        run_command(nodes[holder], "start", "router")
        assert nodes.wait_serving() == get_other(holder)
        # This node has no router.
        assert "all requests finished" in run_command(nodes["n2"], "drain")
    client.assert_nothing_lost()


def create_stages():
    """Decode dies of an ordinary prompt."""
    return connect_stages(split({"fake-decode-only": True}))


def assert_serves(node, kind):
    node.wait("the service", lambda: node.status()["service"]["state"] == "serving")
    assert node.status()["router"]["kind"] == kind
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.sent > 5)
    client.assert_nothing_lost()


def get_detail(node, rank, check):
    return node.component(rank)["checks"][check]["detail"]


@pytest.mark.usefixtures("quick_commands")
def test_prefill_and_decode_change_from_the_proxy_and_back():
    with start_old_cluster(create_stages()) as cluster:
        node = cluster["n0"]
        node.upgrade()
        assert_serves(node, "ascend-proxy")
        assert not any(target["pending"] for target in node.status()["config"]["targets"])

        preview = apply_changes(node, TO_RELAY, "--dry-run")
        assert all(re.search(rf"\b{name} \([^)]*service", preview) for name in ("p", "d", "router"))
        run_command(node, "apply")
        assert "first run: yrnode rollout p" in run_command(node, "rollout", "router", code=1)
        assert run_command(node, "rollout", "--dry-run").count("OUTAGE") == 2
        before = len(node.events())
        run_command(node, "rollout")
        assert_serves(node, "relay")
        started = [target for _, target in node.marks("starting", since=before)]
        assert started in ([P, D, "router"], [D, P, "router"])
        for rank in (P, D):
            assert get_detail(node, rank, "handoff").startswith("a prompt was handed")
            node.wait("the release", lambda rank=rank: "has the plug-in" in get_detail(node, rank, "release"))
        node.wait("the resumption", lambda: get_detail(node, D, "resume") == "an interrupted test stream was resumed")
        assert node.cli("verify").returncode == 0

        pids = node.pids()
        apply_changes(node, {"router.kind": "ascend-proxy", "router.script": PROXY})
        run_command(node, "rollout", "router")
        assert_serves(node, "ascend-proxy")
        assert all(node.pids()[rank] == pids[rank] for rank in (P, D))


@pytest.mark.usefixtures("quick_commands")
def test_the_proxy_stays_if_the_handoff_fails():
    """These groups have no connector, which the proxy does not notice."""
    with running(split()) as node:
        assert_serves(node, "ascend-proxy")
        assert "fails the relay's handoff" in apply_changes(node, TO_RELAY, "--rollout", code=1)
        assert_serves(node, "ascend-proxy")


@pytest.mark.usefixtures("quick_commands")
def test_the_advice_for_a_failed_handoff_works_without_a_restart():
    """The status reports `ready` only until the handoff has failed, so the test waits for the event."""
    with manage(Node(split(kind="relay"), "n0")) as node:
        node.wait_for_event("yrnode", "node-ready")
        pids = node.pids()
        node.wait("the advice", lambda: "ascend-proxy" in node.cli("status").stdout)
        print(node.cli("status").stdout)
        assert node.status()["service"]["state"] != "serving"
        apply_changes(node, {"router.kind": "ascend-proxy", "router.script": PROXY, "router.relay": True})
        run_command(node, "rollout", "router")
        assert_serves(node, "ascend-proxy")
        assert all(node.pids()[rank] == pids[rank] for rank in (P, D))
