"""A manual upgrade that skips the steps which `deploy` demands restarts no rank, and locks out no client."""

# Delete in 0.9.0.

import pytest

from tests.support.releases import LAST_RELEASE, VERSION_0_6_0, build_checkout
from tests.support.routed_node import two_replicas
from tests.support.steady_client import SteadyClient
from tests.upgrade.upgraded_node import list_pending, start_old_cluster

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("quick_commands")]


def list_ranks(node):
    return {name: pid for name, pid in node.pids().items() if name.startswith("rank/")}


@pytest.mark.parametrize(
    ("router", "entrance"), [({"kind": "relay"}, "router"), ({"relay": False}, "relay")], ids=["relay", "no relay"]
)
def test_only_the_router_restarts(router, entrance):
    with start_old_cluster(two_replicas(**router), release=VERSION_0_6_0) as cluster:
        node = cluster["n0"]
        node.upgrade(to=LAST_RELEASE)
        node.wait_members(blue="in", green="in")
        url, ranks, old_router = node.router, list_ranks(node), node.pids()["router"]
        node.kill()
        node.program = build_checkout() / "yrnode"
        node.start()
        node.wait("a new router", lambda: node.pids().get("router") not in (old_router, None), 180)
        node.wait_ready(180)
        node.wait_members(blue="in", green="in")
        assert node.component(entrance)["state"] == "ready"
        with SteadyClient(url, stream_tokens=10) as client:
            node.wait("requests", lambda: client.completed > 5)
        client.assert_nothing_lost()
        assert (list_ranks(node), list_pending(node)) == (ranks, [])
