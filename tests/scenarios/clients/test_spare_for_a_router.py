"""A spare that joins later gets a router and its part in `router.address`, without a command on any of them."""

from __future__ import annotations

import contextlib

import pytest

from tests.support.revisions import run_command
from tests.support.several_routers import SeveralRouters


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_spare_takes_the_router_of_a_dead_node() -> None:
    with contextlib.closing(SeveralRouters()) as nodes:
        nodes.wait_serving()
        before = nodes["n0"].pids()
        nodes.add_spare("n3")
        nodes.power_off("n1")
        nodes.wait("a lost router", lambda: nodes.get_routers()["n1"] == "unreachable")
        run_command(nodes["n2"], "replace", "n1", "n3")
        # Without advertisements from n0, the spare would hold the address too.
        assert nodes.wait_serving("n0", "n3") == "n0"
        nodes.power_on("n1")
        nodes["n1"].wait_for_etcd()
        nodes.wait("an idle n1", lambda: not nodes["n1"].status()["components"])
        assert nodes.wait_serving("n0", "n3") == "n0"
        assert nodes["n0"].pids() == before
        run_command(nodes["n0"], "drain")
        assert nodes.list_holders() == ["n3"]
        assert nodes.can_connect()
