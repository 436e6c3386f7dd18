"""Several routers behind one address: planned work costs no request of a client that never retries."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import time
from collections.abc import Iterator

import pytest

from tests.support.netns import address
from tests.support.revisions import apply_changes, run_command
from tests.support.several_routers import ADDRESS, PORT, SeveralRouters, get_other

ROUTER = os.environ.get("YRNODE_VLLM_ROUTER", "")
TAKE_OVER_S = 6
"""keepalived repeats its gratuitous ARP once, 5 s after it has taken the address."""
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not ROUTER, reason="YRNODE_VLLM_ROUTER is not set; use make test-all"),
]


@pytest.fixture(scope="module")
def nodes() -> Iterator[SeveralRouters]:
    with contextlib.closing(SeveralRouters(ROUTER)) as cluster:
        yield cluster


def test_the_address_stays_while_its_daemon_restarts(nodes: SeveralRouters) -> None:
    holder = nodes.wait_serving()
    print(status := nodes["n2"].cli("status").stdout)
    endpoint, router = (line.split()[:2] for line in status.splitlines() if ADDRESS in line)
    assert endpoint[1].startswith(f"http://{ADDRESS}:")
    assert router == [holder, "ready"]
    assert nodes[holder].cli("probe", "router").stdout == "serving\n"
    assert nodes["n2"].cli("probe", "router").returncode == 1
    pids = nodes[holder].pids()
    with nodes.send_requests() as client:
        nodes[holder].kill()
        nodes.wait("an absent daemon", lambda: nodes.get_routers()[holder] == "unknown")
        nodes[holder].start()
        assert nodes.wait_serving() == holder
    client.assert_nothing_lost()
    assert nodes[holder].pids() == pids


def test_a_rollout_of_the_routers_costs_no_request(nodes: SeveralRouters) -> None:
    nodes.wait_serving()
    before = nodes.pids("router")
    with nodes.send_requests() as client:
        apply_changes(nodes["n2"], {"router.args.request-timeout-secs": 700})
        assert "OUTAGE" not in run_command(nodes["n2"], "rollout")
    client.assert_nothing_lost()
    assert not set(before.values()) & set(nodes.pids("router").values())


def test_a_planned_reboot_of_the_holder_costs_no_request(nodes: SeveralRouters) -> None:
    holder = nodes.wait_serving()
    with nodes.send_requests() as client:
        assert "OUTAGE" not in run_command(nodes[holder], "drain")
        assert nodes.list_holders() == [get_other(holder)]
        assert nodes[holder].component("router")["state"] == "stopped"
        assert nodes[holder].stop() == 0
        nodes.power_on(holder)
        nodes[holder].wait_for_etcd()
        run_command(nodes[holder], "start", holder)
        assert nodes.wait_serving() == get_other(holder)
    client.assert_nothing_lost()


def test_the_kept_port_of_a_relay_that_does_not_return_does_not_keep_the_address(nodes: SeveralRouters) -> None:
    holder = nodes.wait_serving()
    run_command(nodes[holder], "pause", "relay")
    killed_at = time.monotonic()
    os.killpg(nodes[holder].pids()["relay"], signal.SIGKILL)
    nodes.wait("the next holder", lambda: nodes.list_holders() == [get_other(holder)] and nodes.can_connect())
    print(f"the address has moved {time.monotonic() - killed_at:.2f} s after the kill")

    def is_refused() -> bool:
        with nodes.switch.nodes[holder].entered(), socket.socket() as probe:
            return probe.connect_ex((address(int(holder[1:])), PORT)) == errno.ECONNREFUSED

    nodes.wait("the release of the port", is_refused)
    print(f"the port is closed {time.monotonic() - killed_at:.2f} s after the kill")
    run_command(nodes[holder], "resume", "relay")
    assert nodes.wait_serving() == get_other(holder)


def test_a_router_that_was_cut_off_leaves_the_address_to_the_other(nodes: SeveralRouters) -> None:
    """n0 has the higher priority, and keeps serving with blue."""
    nodes.wait_serving()
    nodes.switch.cut("n0")
    nodes.wait("two holders", lambda: nodes.list_holders() == ["n0", "n1"] and nodes.get_routers()["n0"] != "ready")
    nodes.wait("a node without etcd", lambda: not nodes["n0"].status()["etcd"]["available"])
    time.sleep(TAKE_OVER_S)
    # One that n0 sent just after its return would attract the connections of n1.
    with nodes.count_announcements("n0") as of_cut_off, nodes.count_announcements("n1") as of_other:
        nodes.wait("a whole period", lambda: of_cut_off() or of_other() >= 2)
        assert of_cut_off() == 0
    nodes.switch.mend("n0")
    assert nodes.wait_serving() == "n1"
    nodes.wait("the address", nodes.can_connect)


def test_routers_join_and_leave_while_the_others_keep_running(nodes: SeveralRouters) -> None:
    holder = nodes.wait_serving()
    other = get_other(holder)
    before = nodes[other].pids()
    with nodes.send_requests() as client:
        assert "starts now on n2" in apply_changes(nodes["n2"], {"router.nodes": ["n0", "n1", "n2"]})
        assert nodes.wait_serving("n0", "n1", "n2") == holder
        apply_changes(nodes["n2"], {"router.nodes": [other, "n2"]})
        run_command(nodes["n2"], "rollout", "router", "service/keepalived")
        assert nodes.wait_serving(other, "n2") != holder
    client.assert_nothing_lost()
    assert nodes[other].pids() == before
