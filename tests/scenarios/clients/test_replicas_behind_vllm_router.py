"""Two replicas behind the real vllm-router restart, change and get bad requests, and one of them always serves."""

import asyncio

import pytest

from tests.scenarios.clients.killed_router import kill_router_while_blue_is_stopped
from tests.support.cluster_file import free_everywhere
from tests.support.relay import open_client, read_stream
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import VLLM_ROUTER, running, two_replicas
from tests.support.shared_stack import shared_stack
from tests.support.steady_client import SteadyClient
from yrnode.fake_vllm.completions import ERROR_MARK
from yrnode.model.cause import FAILURE_REASONS

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set; use make test-all"),
]
GROUPS = ("blue", "green")
REQUEST = {"model": "demo", "prompt": "an ordinary prompt", "max_tokens": 10}
BAD_REQUESTS = [{**REQUEST, "prompt": f"{ERROR_MARK} {number}"} for number in range(24)]


@shared_stack
def node():
    with running(two_replicas(kind="vllm-router", args={"policy": "round_robin"})) as node:
        yield node


def wait_for_full_service(node):
    node.wait_members(blue="in", green="in")
    node.wait("full service", lambda: node.status()["service"]["state"] == "serving")


def restart_group(node, group):
    """Wait until the group serves again. Return the states that the service had until then."""
    generation, states = node.status()["groups"][group]["generation"], set()

    def is_back() -> bool:
        status = node.status()
        states.add(status["service"]["state"])
        return bool(status["groups"][group]["generation"] > generation and status["service"]["state"] == "serving")

    run_command(node, "restart", group)
    node.wait(f"{group} in the router", is_back)
    return states


@pytest.mark.usefixtures("unused_stack")
def test_a_rollout_loses_no_request_and_logs_no_warning(node):
    node.wait_for_etcd()
    node.wait_members(blue="in", green="in")
    router, port = node.pids()["router"], free_everywhere(1)
    earlier_events = len(node.events())
    earlier_output = len(node.output.read_text())
    changes = {"groups.blue.port": port, **{f"groups.{name}.args.fake-token-time": 0.04 for name in GROUPS}}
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


def test_no_request_is_lost_while_the_groups_restart_in_turn(node):
    wait_for_full_service(node)
    router = node.pids()["router"]
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.completed >= 5)
        states = restart_group(node, "blue") | restart_group(node, "green")
    client.assert_nothing_lost()
    assert states <= {"serving", "reduced"}
    assert not node.find_events("drain-timeout")
    assert node.pids()["router"] == router


async def test_bad_requests_get_their_errors_and_restart_nothing(node):
    """At first each replica gets both kinds of request, and then only bad ones."""

    def send_bad_requests():
        return asyncio.gather(*(read_stream(http, url, body) for body in BAD_REQUESTS))

    wait_for_full_service(node)
    url, pids, unhealthy = node.router, node.pids(), node.find_events("unhealthy")
    async with open_client() as http:
        whole = await read_stream(http, url, REQUEST)
        assert not whole.error
        bad = send_bad_requests()
        while not bad.done():
            assert await read_stream(http, url, REQUEST) == whole
            assert node.status()["service"]["state"] == "serving"
            assert node.pids() == pids
        assert [ERROR_MARK in answer.error["message"] for answer in bad.result()] == [True] * len(BAD_REQUESTS)
        assert all(answer.error for answer in await send_bad_requests())
    assert node.find_events("unhealthy") == unhealthy


def test_a_killed_router_serves_without_a_stopped_group(node):
    kill_router_while_blue_is_stopped(node)
