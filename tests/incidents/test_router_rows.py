"""What clients of `router.address` and the nodes see when one of several routers fails."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import pytest

from tests.support.several_routers import SeveralRouters, find_programs, get_other

pytestmark = pytest.mark.long


@pytest.fixture
def nodes() -> Iterator[SeveralRouters]:
    with contextlib.closing(SeveralRouters()) as cluster:
        yield cluster


def test_another_node_takes_the_address(nodes: SeveralRouters) -> None:
    first = nodes.wait_serving()
    second = get_other(first)
    nodes.switch.nodes[first].run(find_programs()["nft"], "flush", "ruleset")
    nodes.wait("the rules after a reload of the firewall", nodes.can_connect)
    ranks = nodes.pids("rank/")
    started_at = time.monotonic()
    nodes[first].send_signal("router")
    nodes.wait("the next holder", lambda: nodes.list_holders() == [second] and nodes.can_connect())
    print(f"the address answers {time.monotonic() - started_at:.2f} s after the end of the router")
    assert nodes.wait_serving() == second
    assert nodes.pids("rank/") == ranks

    started_at = time.monotonic()
    nodes.power_off(second)
    nodes.wait("the address", nodes.can_connect)
    print(f"the address answers {time.monotonic() - started_at:.2f} s after the end of the machine")
    nodes.wait("an unreachable router", lambda: nodes.get_routers() == {first: "ready", second: "unreachable"})
    assert nodes["n2"].status()["service"]["state"] == "reduced"
    # A drain does not wait for the dead router.
    assert "not finished" not in nodes["n2"].cli("restart", "green", "--yes", timeout=120).stderr
    # If blue was on the dead machine, the holder lacks backends for a moment, and would yield the address.
    nodes.wait("a holder that serves", lambda: nodes[first].get("/routerz")[0] == 200)
    nodes.power_on(second)
    assert nodes.wait_serving() == first


test_another_node_takes_the_address.failure = "one of several routers exits, or its machine fails"  # type: ignore[attr-defined]
