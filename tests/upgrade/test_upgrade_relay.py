"""The relay, router and ranks that a release has started keep working beside a daemon of this version."""

import os
import signal

import pytest

from tests.support.relay import open_client, read_stream
from tests.support.releases import VERSION_0_3_0, VERSION_0_4_0, VERSION_0_5_0
from tests.support.revisions import run_command
from tests.support.routed_node import VLLM_ROUTER, two_replicas
from tests.support.steady_client import SteadyClient
from tests.upgrade.upgraded_node import start_old_cluster
from yrnode.fake_vllm.completions import CRASH_MARK

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set"),
]
REQUEST = {"model": "demo", "prompt": "a tale", "max_tokens": 100, "ignore_eos": True}


@pytest.fixture(scope="module")
def node(request):
    """It was upgraded under load from the release that is its parameter."""
    with start_old_cluster(two_replicas(kind="vllm-router", relay=True), release=request.param) as cluster:
        found = cluster["n0"]
        found.wait_members(blue="in", green="in")
        with SteadyClient(found.router, stream_tokens=10) as client:
            found.wait("requests", lambda: client.completed > 5)
            found.upgrade()
            found.wait_ready()
        client.assert_nothing_lost()
        yield found


@pytest.mark.parametrize("node", [VERSION_0_3_0, VERSION_0_4_0, VERSION_0_5_0], indirect=True)
async def test_streams_continue_and_a_deadly_request_is_refused(node):
    pids = node.pids()

    def kill_ranks(events):
        if events == 10:
            os.kill(pids["rank/blue/0"], signal.SIGKILL)
            os.kill(pids["rank/green/0"], signal.SIGKILL)

    async with open_client() as http:
        whole = await read_stream(http, node.router, REQUEST)
        assert whole.usage[1] == REQUEST["max_tokens"]
        # A rank of the release begins the stream, and one of this version continues it.
        assert await read_stream(http, node.router, REQUEST, kill_ranks) == whole
        node.wait_members(blue="in", green="in")
        deadly = await read_stream(http, node.router, {**REQUEST, "prompt": CRASH_MARK})
        assert deadly.error["code"] == "deadly_request"
    node.wait("the problem", lambda: "refuses request" in node.cli("status").stdout)
    assert 'yrnode_relay_requests_total{node="n0",outcome="resumed"} 1.0' in node.get("/metrics")[1]
    assert node.pids()["relay"] == pids["relay"]


def list_notices(node):
    return [(notice["kind"], notice["commands"]) for notice in node.status()["config"]["notices"]]


@pytest.mark.parametrize("node", [VERSION_0_3_0], indirect=True)
def test_the_router_keeps_its_circuit_breaker_and_the_status_asks_for_its_restart(node):
    node.wait_ready()
    node.wait_members(blue="in", green="in")
    pids = node.pids()
    notices = [("router-breaker", ["yrnode restart router"]), ("open-entry", [])]
    assert list_notices(node) == notices
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.completed > 5)
        # The second daemon reads what the first one of this version has saved.
        node.upgrade()
        assert list_notices(node) == notices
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
