"""A vllm-router that 0.3.0 has started behind a relay keeps its circuit breaker until the operator restarts it."""

import pytest

from tests.support.releases import VERSION_0_3_0
from tests.support.revisions import run_command
from tests.support.routed_node import VLLM_ROUTER, two_replicas
from tests.support.steady_client import SteadyClient
from tests.upgrade.upgraded_node import start_old_cluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set"),
]


def list_notices(node):
    return [(notice["kind"], notice["commands"]) for notice in node.status()["config"]["notices"]]


def test_the_upgrade_restarts_nothing_and_the_status_asks_for_a_restart_of_the_router():
    with start_old_cluster(two_replicas(kind="vllm-router", relay=True), release=VERSION_0_3_0) as cluster:
        node = cluster["n0"]
        node.wait_members(blue="in", green="in")
        pids = node.pids()
        with SteadyClient(node.router) as client:
            node.wait("requests", lambda: client.completed > 5)
            # The second daemon reads what the first one of this version has saved.
            for _ in range(2):
                node.upgrade()
                assert list_notices(node) == [("router-breaker", ["yrnode restart router"]), ("open-entry", [])]
            assert "yrnode restart router" in node.cli("status").stdout
            assert "no change" in run_command(node, "apply", "--rollout")
            assert not any(target["pending"] for target in node.status()["config"]["targets"])
            assert node.pids() == pids

            run_command(node, "restart", "router")
            node.wait("a new router", lambda: node.pids()["router"] not in (pids["router"], None))
            node.wait_ready()
            node.wait_members(blue="in", green="in")
        client.assert_nothing_lost()
        assert [name for name, pid in node.pids().items() if pid != pids[name]] == ["router"]
        assert list_notices(node) == [("open-entry", [])]
        node.upgrade()
        assert list_notices(node) == [("open-entry", [])]
