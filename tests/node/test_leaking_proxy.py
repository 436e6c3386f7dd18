"""A replica restarts behind a sample proxy that is busy, or never idle again after a client has left in prefill."""

import pytest

from tests.support import vllm
from tests.support.cluster_file import RARE_TESTS
from tests.support.counting_client import open_request
from tests.support.rank_client import ask
from tests.support.revisions import run_command
from tests.support.routed_node import FAKE_PROXY, running, two_replicas
from tests.support.steady_client import SteadyClient
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.node.routing.router_reconciler.MAX_RETRY_DELAY_S": 1.0})]
BLUE, GREEN = "rank/blue/0", "rank/green/0"


def has_stuck_request(node, rank):
    return parse_engine_metrics(vllm.page(vllm.url(node, rank))).deferred > 0


def find_problem(node):
    return next((problem for problem in node.status()["problems"] if problem["kind"] == "router-busy"), None)


@pytest.fixture(scope="module")
def healthy():
    file = two_replicas(script=FAKE_PROXY.with_name("leaking_proxy.py"))
    with running(file.changed({"checks": RARE_TESTS | {"router.completion": {"mode": "off"}}})) as node:
        node.wait_members(blue="in", green="in")
        # Otherwise yrnode would restart the proxy before the tests can look.
        run_command(node, "pause", "router")
        yield node


def restart_blue(node, *options):
    expected = [node.component(BLUE)["generation"] + 1, "ready"]
    run_command(node, "restart", "blue", *options)
    node.wait("the restart", lambda: [node.component(BLUE)[key] for key in ("generation", "state")] == expected)


def test_a_group_that_a_busy_proxy_cannot_take_back_does_not_count_as_serving(healthy):
    with SteadyClient(healthy.router) as client:
        healthy.wait("requests", lambda: client.completed >= 5)
        restart_blue(healthy)
        healthy.wait("the reason", lambda: "must be idle first" in healthy.status()["router"]["error"], 120)
        assert healthy.status()["service"]["state"] == "reduced"
    client.assert_nothing_lost()
    healthy.wait(
        "its return", lambda: healthy.status()["service"]["state"] == "serving" and not find_problem(healthy)
    )
    assert [group["generation"] for group in healthy.status()["groups"].values()] == [2, 1]


@pytest.fixture(scope="module")
def node(healthy):
    """The proxy has lost a request, blue has restarted, and the proxy refuses it."""
    log = healthy.dir / "n0/log/router.log"
    with open_request(healthy.router, prompt="[fake:stuck]"):
        healthy.wait("the prefill", lambda: any(has_stuck_request(healthy, rank) for rank in (BLUE, GREEN)))
    healthy.wait("the lost request", lambda: "lost a request" in log.read_text())
    restart_blue(healthy, "--drain", "0s")
    healthy.wait("the problem", lambda: find_problem(healthy))
    return healthy


def test_the_other_replica_serves_on(node):
    assert ask(node.router, 60)["usage"]["completion_tokens"] == 4
    assert node.component(GREEN)["generation"] == 1


def test_the_status_names_the_cause_and_its_fix(node):
    problem = find_problem(node)
    assert f"does not add {BLUE} again" in problem["text"]
    assert "count a cancelled request forever" in node.cli("status").stdout
    assert (problem["advice"]["action_needed"], problem["advice"]["commands"]) == (True, ["yrnode restart router"])
    assert node.status()["service"]["state"] == "reduced"
    assert node.component("router")["restarts"] == 0


def test_a_router_that_is_not_paused_restarts_and_takes_it_back(node):
    run_command(node, "resume", "router")
    node.wait_members(blue="in", green="in")
    node.wait("the end of the problem", lambda: not find_problem(node))
