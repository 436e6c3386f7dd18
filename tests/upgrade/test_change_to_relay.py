"""A cluster of 0.3.0 is upgraded and changed to `kind: relay`, while a client that never retries has open streams."""

import contextlib
import sys
from functools import partial

import pytest

from tests.support.releases import VERSION_0_3_0
from tests.support.revisions import apply_changes, change_file, run_command
from tests.support.routed_node import VLLM_ROUTER
from tests.support.several_routers import SeveralRouters, get_other
from tests.upgrade.upgraded_node import UpgradedMachine

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set"),
]
FIRST_DAY = {"router.relay": True, "bin.vllm": [sys.executable, "-m", "yrnode.fake_vllm"]}


@pytest.fixture(scope="module")
def nodes():
    """The tests share them, in their order."""
    with contextlib.closing(SeveralRouters(VLLM_ROUTER, FIRST_DAY, partial(UpgradedMachine, VERSION_0_3_0))) as found:
        yield found


def test_the_upgrade_and_the_change_lose_no_request(nodes):
    nodes.wait_serving()
    ranks = nodes.pids("rank/")
    with nodes.send_requests() as client:
        nodes["n2"].upgrade()
        nodes["n0"].upgrade()
        refusal = apply_changes(nodes["n2"], {"router.kind": "relay"}, code=2)
        assert "router.kind: relay" in refusal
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
        assert nodes.wait_serving() == get_other(holder)
        # This node has no router.
        assert "all requests finished" in run_command(nodes["n2"], "drain")
    client.assert_nothing_lost()
