"""Several routers: the headline, the escalation, a drain of a router's node, and which node may hold the address."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.incident_snapshots import add_health, change_cluster, cluster, get_status, lose
from tests.policy.snapshots import ME, view
from tests.policy.test_policy_escalation import SPLIT, carry_out, create_service, fail_test, settle
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import OperatorRequest
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.layout import KEEPALIVED, ROUTER, GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ComponentRollout, RevisionReport, RolloutState
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components import routers
from yrnode.policy.components.component import should_run
from yrnode.policy.routing.shared_address import may_be_cut_off, may_hold_address

READY, STOPPED, BACKOFF = ComponentState.READY, ComponentState.STOPPED, ComponentState.BACKOFF
SERVE = ("serve",)
DRAIN, STOP = OperatorRequest(1, drain_s=300.0), OperatorRequest(1, should_run=False)


def report(
    s: Snapshot, node: str, routed: tuple[str, ...], state: ComponentState = READY, keepalived: ComponentState = READY
) -> Snapshot:
    states = {ROUTER: state, KEEPALIVED: keepalived}
    components = {name: ComponentRollout(RolloutState(), its, its is not STOPPED) for name, its in states.items()}
    return add_health(s, node, routed_groups=routed, revisions=RevisionReport(components=components))


def create_pair(**fields: Any) -> Snapshot:
    """Two other nodes have routers, and r serves."""
    return report(cluster(router_layout=RouterLayout(("r", "s"), SERVE), **fields), "r", SERVE)


def create_own(state: ComponentState = READY, routed: tuple[str, ...] = SERVE, **fields: Any) -> Snapshot:
    """This node and s have routers, and s serves."""
    s = cluster(None, view(ROUTER, state), router_layout=RouterLayout((ME, "s"), SERVE), **fields)
    return report(report(s, ME, routed, state), "s", SERVE)


SILENT = {"router_connections": dict.fromkeys("rs", Connection.NO_ANSWER)}


@pytest.mark.parametrize(
    ("s", "state", "parts"),
    [
        (report(create_pair(), "s", SERVE), "serving", {}),
        (lose(create_pair(**SILENT), "s"), "reduced", {"router on s": "unreachable"}),
        (report(lose(create_pair(**SILENT), "r"), "s", SERVE), "reduced", {"router on r": "unreachable"}),
        (lose(lose(create_pair(**SILENT), "r"), "s"), "not-serving", {"router": "unreachable"}),
        (report(create_pair(unrouted_since={"s": 70.0}), "s", ()), "reduced", {"router on s": "unhealthy"}),
        (report(create_pair(operator_requests={"s": STOP}), "s", (), STOPPED), "reduced", {"router on s": "stopped"}),
        (
            report(lose(create_pair(operator_requests={"s": STOP}, **SILENT), "r"), "s", (), STOPPED),
            "not-serving",
            {"router": "unreachable"},
        ),
        (report(create_pair(), "s", SERVE, keepalived=BACKOFF), "reduced", {"router on s": "unreachable"}),
        (
            report(report(create_pair(), "r", SERVE, keepalived=BACKOFF), "s", SERVE, keepalived=BACKOFF),
            "not-serving",
            {"router": "unreachable"},
        ),
    ],
)
def test_one_router_is_enough(s: Snapshot, state: str, parts: dict[str, str]) -> None:
    status = get_status(s)
    assert status["service"]["state"] == state
    assert {name: part["state"] for name, part in status["service"]["parts"].items()} == parts
    assert list(status["routers"]) == ["r", "s"]


@pytest.mark.parametrize("since", [{"r": 50.0, "s": 70.0}, {"r": 70.0, "s": 50.0}])
def test_the_outage_begins_with_the_last_router(since: dict[str, float]) -> None:
    s = report(report(create_pair(unrouted_since=since), "r", ()), "s", ())
    assert get_status(s)["service"]["headline"] == "NOT SERVING for 30 s: router is unhealthy"


@pytest.mark.parametrize(
    ("nodes", "routed", "state", "expected"),
    [
        ((ME, "n1"), SPLIT.groups, READY, ["router"]),
        ((ME, "n1"), (), READY, ["router", "decode", "groups", "cache"]),
        (("n1", ME), (), READY, ["router"]),
        (("n1", ME), (), BACKOFF, ["router", "decode", "groups", "cache"]),
    ],
)
def test_groups_restart_only_if_all_routers_fail_and_by_one_node(
    nodes: tuple[str, ...], routed: tuple[str, ...], state: ComponentState, expected: list[str]
) -> None:
    s = report(create_service(replace(SPLIT, nodes=nodes)), "n1", routed, state)
    for count in range(6):
        s = settle(fail_test(s))
        if len(s.escalation.steps) <= count:
            break
        s = carry_out(s)
    assert [step.remedy.value for step in s.escalation.steps] == expected
    assert s.escalation.is_exhausted == (len(expected) > 1)


DRAINED = {"operator_requests": {ME: DRAIN}}


@pytest.mark.parametrize(
    ("s", "runs"),
    [
        (create_own(), True),
        (create_own(**DRAINED), False),
        (create_own(STOPPED, (), operator_requests={ME: STOP}), False),
        (report(create_own(**DRAINED), "s", ()), True),
        (report(create_own(STOPPED, (), **DRAINED), "s", ()), False),
        (report(create_own(**DRAINED), "s", SERVE, keepalived=BACKOFF), True),
        (lose(create_own(STOPPED, (), **DRAINED), "s"), True),
        (create_own(operator_requests={ME: DRAIN, "s": STOP}), True),
        (create_own(cluster_synced=False, **DRAINED), True),
        (create_own(STOPPED, (), cluster_synced=False, **DRAINED), False),
        (replace(create_own(**DRAINED), router_layout=RouterLayout((ME,), SERVE)), True),
    ],
)
def test_a_router_stops_with_its_node_only_for_a_successor(s: Snapshot, runs: bool) -> None:
    assert should_run(s.components[ROUTER], s) is runs


@pytest.mark.parametrize(
    ("s", "reason", "grace_s"),
    [
        (create_own(**DRAINED), Reason.OPERATOR, 300.0),
        (create_own(), Reason.SHUTDOWN, 60.0),
        (create_own(), Reason.CHECK_FAILED, 10.0),
        (lose(create_own(), "s"), Reason.OPERATOR, 10.0),
    ],
)
def test_a_router_gets_time_for_its_requests_only_while_another_serves(
    s: Snapshot, reason: Reason, grace_s: float
) -> None:
    router = replace(s.components[ROUTER], stop_cause=Cause(reason, ""))
    assert routers.choose_stop_grace_s(router, s) == grace_s


@pytest.mark.parametrize(
    ("s", "routed", "expected"),
    [
        (create_own(), SERVE, True),
        (create_own(), None, None),
        (create_own(), (), False),
        (report(create_own(), "s", ()), (), True),
        (create_own(ComponentState.STOPPING), SERVE, False),
        (change_cluster(create_own(ComponentState.STARTING), nodes={}), (), False),
        (create_own(node_checks={"name": CheckHistory(failing=True)}), SERVE, False),
        (create_own(cluster_synced=False, holds_name=False), SERVE, True),
    ],
)
def test_which_node_may_hold_the_address(s: Snapshot, routed: tuple[str, ...] | None, expected: bool | None) -> None:
    assert may_hold_address(routed, s) is expected


def probe_replicas(**connections: Connection) -> Snapshot:
    """blue is on this node and n1, green on n2."""
    layouts = {"blue": GroupLayout((ME, "n1")), "green": GroupLayout(("n2",))}
    return replace(
        create_own(),
        router_layout=RouterLayout((ME, "s"), tuple(layouts), (tuple(layouts),)),
        group_layouts=layouts,
        replica_failures=tuple(ReplicaFailure("", node, found) for node, found in connections.items()),
    )


def silence_replicas(*present: str, is_synced: bool = True) -> Snapshot:
    """No other node of a replica answers, and etcd has this node and those of `present`."""
    s = probe_replicas(n1=Connection.NO_ANSWER, n2=Connection.NO_ANSWER)
    nodes = dict.fromkeys((ME, *present), s.cluster.nodes[ME])
    return replace(change_cluster(s, nodes=nodes), cluster_synced=is_synced)


@pytest.mark.parametrize(
    ("s", "expected"),
    [
        (silence_replicas("s"), False),
        (silence_replicas("s", is_synced=False), True),
        (silence_replicas("s", "n2"), True),
        (silence_replicas(), True),
        (probe_replicas(), False),
        (probe_replicas(n1=Connection.NO_ANSWER), False),
        (probe_replicas(n1=Connection.NO_ANSWER, n2=Connection.REFUSED), False),
        (probe_replicas(n1=Connection.NO_ANSWER, n2=Connection.NO_ANSWER), True),
        (create_own(), False),
        (change_cluster(create_own(), nodes={}), True),
        (create_own(cluster_synced=False, router_connections={"s": Connection.ACCEPTED}), False),
        (create_own(cluster_synced=False, router_connections={"s": Connection.NO_ANSWER}), True),
    ],
)
def test_a_node_may_be_cut_off_if_no_other_answers(s: Snapshot, expected: bool) -> None:
    assert may_be_cut_off(s) is expected
