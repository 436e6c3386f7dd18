"""A replica restarts behind a sample proxy that is never idle again, because a client has left during prefill."""

import pytest

from tests.support import vllm
from tests.support.cluster_file import RARE_TESTS
from tests.support.counting_client import open_request
from tests.support.known_faults import expect, known_fault
from tests.support.rank_client import ask
from tests.support.revisions import run_command
from tests.support.routed_node import FAKE_PROXY, running, two_replicas
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.node.routing.router_reconciler.MAX_RETRY_DELAY_S": 1.0})]
BLUE, GREEN = "rank/blue/0", "rank/green/0"
ATTEMPTS = 10


def has_stuck_request(node, rank):
    return parse_engine_metrics(vllm.page(vllm.url(node, rank))).deferred > 0


@pytest.fixture(scope="module")
def node():
    """Blue has restarted, and yrnode has added it to the proxy, or has tried that many times."""
    file = two_replicas(script=FAKE_PROXY.with_name("leaking_proxy.py"))
    with running(file.changed({"checks": RARE_TESTS | {"router.completion": {"mode": "off"}}})) as node:
        node.wait_members(blue="in", green="in")
        log = node.dir / "n0/log/router.log"
        with open_request(node.router, prompt="[fake:stuck]"):
            node.wait("the prefill", lambda: any(has_stuck_request(node, rank) for rank in (BLUE, GREEN)))
        node.wait("the lost request", lambda: "lost a request" in log.read_text())
        run_command(node, "restart", "blue", "--drain", "0s", "--yes")
        node.wait(
            "the restart", lambda: [node.component(BLUE)[key] for key in ("generation", "state")] == [2, "ready"]
        )

        def count_attempts():
            """Each one that fails ends with a removal."""
            return log.read_text().count("removal from decode")

        last = count_attempts() + ATTEMPTS
        node.wait("the attempts", lambda: node.members().get(BLUE) == "in" or count_attempts() >= last)
        yield node


def test_the_other_replica_serves_on(node):
    assert ask(node.router, 60)["usage"]["completion_tokens"] == 4
    assert node.component(GREEN)["generation"] == 1


@known_fault("yrnode restarts a sample proxy that has lost count of its requests only behind a relay")
def test_the_replica_returns(node):
    expect(node.members()[BLUE] == "in", f"{node.members()}: {node.status()['router']['error']}")


def test_a_restart_of_the_router_brings_it_back(node):
    run_command(node, "restart", "router", "--yes")
    node.wait_members(blue="in", green="in")
