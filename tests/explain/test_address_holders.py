"""The routers on n0, n1 and n2 share a virtual IP, which exactly one of them should hold."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.policy.incident_snapshots import NO_ETCD, NODES, add_health, change_cluster, cluster, get_status, lose
from tests.policy.snapshots import ME
from yrnode.explain.incidents.address_holders import SETTLE_S, find_address_problem, update_fault_time
from yrnode.explain.incidents.problems import describe_problem
from yrnode.model.cluster import OperatorRequest
from yrnode.model.facts import Connection
from yrnode.model.layout import KEEPALIVED, RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ComponentRollout, RevisionReport, RolloutState

ADDRESS = "192.0.2.9"
LAYOUT = RouterLayout(nodes=NODES, groups=("serve",), address=ADDRESS)
RENDERED = {
    "1-a": SimpleNamespace(router=replace(LAYOUT, address="192.0.2.8")),
    "2-b": SimpleNamespace(router=LAYOUT),
    "3-c": SimpleNamespace(router=LAYOUT),
}
READY = ComponentRollout(RolloutState("3-c"), ComponentState.READY)
STOPPED = replace(READY, state=ComponentState.STOPPED, should_run=False)
STOP = OperatorRequest(1, should_run=False)
TWO = f"service/keepalived on n0, n1: each of these 2 nodes holds the virtual IP {ADDRESS}"
NONE = f"service/keepalived on {{}}: no node holds the virtual IP {ADDRESS}, although a router serves"


def publish(s, node, *, holds=False, keepalived=READY, router=READY, **health):
    report = RevisionReport(components={"router": router, KEEPALIVED: keepalived})
    return add_health(s, node, holds_router_address=holds, revisions=report, **{"routed_groups": ("serve",)} | health)


def create_routers(*holders, **reports):
    s = cluster(router_layout=LAYOUT, holds_router_address=ME in holders)
    s = replace(s, revisions=replace(s.revisions, rendered=RENDERED))
    for node in NODES:
        s = publish(s, node, holds=node in holders, **reports)
    return s


def add_holder(revision):
    return publish(create_routers(ME), "n1", holds=True, keepalived=replace(READY, rollout=RolloutState(revision)))


def follow(*steps):
    """Return the last snapshot of these, which are each `SETTLE_S / 2` apart."""
    since = None
    for index, step in enumerate(steps):
        s = replace(step, now=step.now + index * SETTLE_S / 2, address_fault_since=since)
        since = update_fault_time(s)
    return replace(s, address_fault_since=since)


def describe(*steps):
    problem = find_address_problem(follow(*steps))
    return problem and describe_problem(problem.cause)


FAULTS = {
    "two holders": (create_routers(ME, "n1"), TWO),
    "three holders": (
        create_routers(*NODES),
        f"service/keepalived on n0, n1, n2: each of these 3 nodes holds the virtual IP {ADDRESS}",
    ),
    "two holders beside a lost node": (lose(create_routers(ME, "n1"), "n2"), TWO),
    "two revisions with one address": (add_holder("2-b"), TWO),
    "no holder": (create_routers(), NONE.format("n0, n1, n2")),
    "keepalived has failed": (
        create_routers(keepalived=replace(READY, state=ComponentState.FAILED)),
        NONE.format("n0, n1, n2"),
    ),
    "no holder beside a stopped router": (publish(create_routers(), "n1", router=STOPPED), NONE.format("n0, n2")),
    "no holder beside a fenced node": (
        change_cluster(lose(create_routers(), "n2"), fences={"n2": STOP}),
        NONE.format("n0, n1"),
    ),
}
HARMLESS = {
    "this node holds it": create_routers(ME),
    "another node holds it": create_routers("n2"),
    "no virtual IP": replace(create_routers(), router_layout=replace(LAYOUT, address="")),
    "first start of the ranks": create_routers(routed_groups=()),
    "new daemons": create_routers(routed_groups=None),
    "first start of keepalived": create_routers(keepalived=replace(READY, state=ComponentState.STARTING)),
    "keepalived is stopped": create_routers(keepalived=replace(READY, should_run=False)),
    "the routers are stopped": create_routers(router=STOPPED),
    "the nodes are stopped": replace(create_routers(), operator_requests=dict.fromkeys(NODES, STOP)),
    "the nodes shut down": create_routers(shutting_down=True),
    "a rollout changes the address": add_holder("1-a"),
    "a revision that is not loaded": add_holder("4-d"),
    "the holder's daemon is absent": lose(create_routers("n1"), "n1", Connection.ACCEPTED),
    "the holder may be cut off": lose(create_routers("n1"), "n1"),
    "stale holders without etcd": replace(create_routers(ME, "n1"), **NO_ETCD),
    "no stale holder without etcd": replace(create_routers(), **NO_ETCD),
    "etcd rejects writes": replace(create_routers(ME, "n1"), write_rejection=SimpleNamespace()),
    "this node has not published its release": replace(create_routers(ME, "n1"), holds_router_address=False),
    "nodes that report no keepalived": add_health(
        add_health(add_health(create_routers(), ME), "n1"), "n2", routed_groups=("serve",), faults=None
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_lasting_fault_names_the_nodes(name):
    s, message = FAULTS[name]
    assert (describe(s), describe(s, s), describe(s, s, s)) == (None, None, message)


@pytest.mark.parametrize("name", HARMLESS)
def test_a_planned_or_unknown_state_is_no_problem_and_resets_the_time(name):
    s, fault = HARMLESS[name], create_routers(ME, "n1")
    assert describe(s, s, s) is None
    assert describe(fault, fault, fault, s) is None
    assert describe(fault, fault, s, fault, fault) is None


@pytest.mark.parametrize("between", [(), (ME, "n1")])
def test_a_failover_is_no_problem(between):
    steps = [create_routers(*holders) for holders in ((ME,), between, between, ("n1",), ("n1",))]
    assert [describe(*steps[: count + 1]) for count in range(len(steps))] == [None] * len(steps)


def test_the_status_asks_an_operator_to_look_at_the_holders():
    s = follow(*[create_routers(ME, "n1")] * 3)
    for node in NODES:
        s = add_health(s, node, routed_groups=("serve",), holds_router_address=node != "n2")
    (problem,) = get_status(replace(s, revisions=cluster().revisions))["problems"]
    assert (problem["kind"], problem["advice"]["action_needed"]) == ("virtual-ip", True)
    assert "keepalived on n0, n1," in problem["advice"]["text"]
