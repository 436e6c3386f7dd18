"""Machines are lost while another replica serves."""

from __future__ import annotations

import statistics

import pytest

from tests.incidents.lab import own_row
from tests.incidents.machines import ROUTER_PORT
from tests.incidents.replica_machines import replica_machines
from tests.support.revisions import run_command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@own_row("a node of one of several replicas does not answer")
def test_the_router_follows_the_replicas_without_etcd() -> None:
    with replica_machines(["n0"], cache=False) as machines:
        router = machines["n3"]
        run_command(machines["n0"], "stop", "etcd")
        machines.wait("the outage", lambda: machines["n0"].component("etcd")["state"] == "stopped")

        machines.switch.cut("n1")
        machines.wait_for_routed("green")
        router.complete("green answers", ROUTER_PORT)
        machines.switch.mend("n1")
        machines.wait_for_routed("blue", "green")

        killed = router.pids()["router"]
        router.send_signal("router")
        machines.wait("another router", lambda: router.component("router")["pid"] not in (None, killed))
        machines.wait("its start", lambda: router.component("router")["state"] == "ready")
        machines.wait_for_routed("blue", "green")

        # Its own rank cannot start without etcd, so the other rank of green must not return either.
        machines.power_off("n3")
        machines.power_on("n3")
        machines.wait_for_routed("blue")
        router.complete("blue answers", ROUTER_PORT)


@own_row("the machine of one of three members fails")
@pytest.mark.heavy
@pytest.mark.release
def test_a_lost_member_of_etcd_restarts_no_other_worker() -> None:
    """It repeats `test_a_killed_member` with datasystem 0.8.1 and four machines."""
    with replica_machines(["n0", "n1", "n2"], cache=True) as machines:
        # A worker uses the member that has answered it first.
        lost = statistics.mode(machines.list_worker_members("n3"))
        group, head, other = ("blue", "n0", "n1") if lost == "n2" else ("green", "n2", "n3")
        workers = {name: pid for name, pid in machines.pids("worker").items() if name != f"{lost} worker"}

        def has_moved() -> bool:
            members = machines.list_worker_members("n3")
            peers = machines["n3"].component("worker")["checks"]["peers"]["detail"]
            is_connected = bool(members) and lost not in members
            return is_connected and peers.startswith("2 ") and machines.count_ready_workers(head) == len(workers)

        machines.power_off(lost)
        machines.wait_for_routed(group)
        machines.wait("a ring of three workers at another member", has_moved, 120)

        rank = f"rank/{group}/1"
        generation = machines[other].component(rank)["generation"]
        machines[head].send_signal(f"rank/{group}/0")
        machines.wait("the restart", lambda: machines[other].component(rank)["generation"] > generation, 120)
        machines.wait("its end", lambda: machines[other].component(rank)["state"] == "ready", 120)
        machines.wait_for_routed(group)
        machines["n3"].complete("served again", ROUTER_PORT)
        assert machines.pids("worker") == workers
