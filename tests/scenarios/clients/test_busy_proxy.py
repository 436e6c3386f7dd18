"""A replica restarts behind a sample proxy that is busy, or never idle again after a client has left in prefill."""

import os
import signal

import pytest

from tests.scenarios.clients.killed_router import kill_router_while_blue_is_stopped
from tests.support import vllm
from tests.support.cluster_file import RARE_TESTS
from tests.support.counting_client import open_request
from tests.support.rank_client import ask
from tests.support.revisions import run_command
from tests.support.routed_node import FAKE_PROXY, running, two_replicas
from tests.support.shared_stack import shared_stack
from tests.support.steady_client import SteadyClient
from tests.support.waiting import scale
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.node.routing.router_reconciler.MAX_RETRY_DELAY_S": 1.0}),
]
BLUE, GREEN = "rank/blue/0", "rank/green/0"


@shared_stack
def node():
    file = two_replicas(script=FAKE_PROXY.with_name("leaking_proxy.py"))
    with running(file.changed({"checks": RARE_TESTS | {"router.completion": {"mode": "off"}}})) as node:
        yield node


def has_stuck_request(node, rank):
    return parse_engine_metrics(vllm.page(vllm.url(node, rank))).deferred > 0


def find_problem(node):
    return next((problem for problem in node.status()["problems"] if problem["kind"] == "router-busy"), None)


def restart_blue(node, *options):
    expected = [node.component(BLUE)["generation"] + 1, "ready"]
    run_command(node, "restart", "blue", *options)
    node.wait("the restart", lambda: [node.component(BLUE)[key] for key in ("generation", "state")] == expected)


def wait_for_full_service(node):
    node.wait_members(blue="in", green="in")
    node.wait("full service", lambda: node.status()["service"]["state"] == "serving" and not find_problem(node))


def test_a_group_that_a_busy_proxy_cannot_take_back_does_not_count_as_serving(node):
    wait_for_full_service(node)
    # Otherwise yrnode would restart the proxy.
    run_command(node, "pause", "router")
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.completed >= 5)
        restart_blue(node)
        pids = node.pids()
        node.wait("the reason", lambda: "must be idle first" in node.status()["router"]["error"], 120)
        assert node.status()["service"]["state"] == "reduced"
    client.assert_nothing_lost()
    wait_for_full_service(node)
    assert (node.pids(), node.component(GREEN)["generation"]) == (pids, 1)
    run_command(node, "resume", "router")


def test_a_proxy_that_is_never_idle_takes_a_killed_replica_back_without_losing_a_request(node):
    wait_for_full_service(node)
    generation = node.component(BLUE)["generation"]
    with SteadyClient(node.router) as client:
        node.wait("requests", lambda: client.completed >= 5)
        os.kill(node.pids()[BLUE], signal.SIGKILL)
        node.wait("the restart", lambda: node.component(BLUE)["generation"] == generation + 1)
        node.wait("its return", lambda: node.status()["service"]["state"] == "serving", 120)
    client.assert_nothing_lost()


def test_a_proxy_that_has_lost_a_request_is_reported_and_restarts_unless_it_is_paused(node):
    wait_for_full_service(node)
    run_command(node, "pause", "router")
    router, log = node.pids()["router"], node.dir / "n0/log/router.log"
    losses = log.read_text().count("lost a request")
    with open_request(node.router, prompt="[fake:stuck]"):
        node.wait("the prefill", lambda: any(has_stuck_request(node, rank) for rank in (BLUE, GREEN)))
    node.wait("the lost request", lambda: log.read_text().count("lost a request") > losses)
    restart_blue(node, "--drain", "0s")
    problem = node.wait("the problem", lambda: find_problem(node))

    assert ask(node.router, scale(60))["usage"]["completion_tokens"] == 4
    assert node.component(GREEN)["generation"] == 1
    assert f"does not add {BLUE} again" in problem["text"]
    assert "count a cancelled request forever" in node.cli("status").stdout
    assert (problem["advice"]["action_needed"], problem["advice"]["commands"]) == (True, ["yrnode restart router"])
    assert node.status()["service"]["state"] == "reduced"
    assert node.pids()["router"] == router

    run_command(node, "resume", "router")
    wait_for_full_service(node)


def test_a_killed_proxy_serves_without_a_stopped_group(node):
    kill_router_while_blue_is_stopped(node)
