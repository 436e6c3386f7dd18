"""Two interchangeable groups behind a router: one serves while the other restarts or is stopped."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.rank_client import ask
from tests.support.routed_node import FAKE_PROXY, PROXY, Node, running, two_replicas
from tests.support.steady_client import SteadyClient

ROUTER = os.environ.get("YRNODE_VLLM_ROUTER", "")
pytestmark = pytest.mark.timeout(300)


def restart_group(node: Node, group: str) -> set[str]:
    """Wait until the group serves again. Return the states that the service had until then."""
    generation, states = node.status()["groups"][group]["generation"], set()

    def is_back() -> bool:
        status = node.status()
        states.add(status["service"]["state"])
        return bool(status["groups"][group]["generation"] > generation and status["service"]["state"] == "serving")

    assert node.cli("restart", group, "--yes", timeout=90).returncode == 0
    node.wait(f"{group} in the router", is_back)
    return states


def check_replicas(node: Node) -> None:
    node.wait_members(blue="in", green="in")
    router = node.pids()["router"]
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.completed >= 5)
        states = restart_group(node, "blue") | restart_group(node, "green")
    client.assert_nothing_lost()
    print(f"{client.completed} requests completed")
    assert states <= {"serving", "reduced"}
    assert not node.find_events("drain-timeout")

    assert node.cli("stop", "blue", "--yes").returncode == 0
    node.wait("blue stopped", lambda: node.component("rank/blue/0")["state"] == "stopped")
    assert node.pids()["router"] == router
    os.kill(router, signal.SIGKILL)
    node.wait("another router", lambda: node.pids().get("router") not in (None, router))
    node.wait(
        "reduced", lambda: node.status()["service"]["state"] == "reduced" and not node.status()["router"]["error"]
    )
    node.wait_members(blue="out", green="in")
    node.wait("readiness", lambda: node.get("/readyz")[0] == 200)
    assert ask(node.router, 20)["usage"]["completion_tokens"] == 4


@pytest.mark.long
def test_the_sample_proxy_loses_no_request_while_the_groups_restart_in_turn() -> None:
    with running(two_replicas(args={"fake-v018": True} if str(FAKE_PROXY) == PROXY else {})) as node:
        check_replicas(node)


@pytest.mark.slow
@pytest.mark.skipif(not ROUTER, reason="YRNODE_VLLM_ROUTER is not set; use make test-all")
def test_vllm_router_loses_no_request_while_the_groups_restart_in_turn() -> None:
    with running(two_replicas(kind="vllm-router")) as node:
        check_replicas(node)
