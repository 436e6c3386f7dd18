"""The replicas serve (on this node and others) and green (on n2) behind one router: one of them is enough."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import (
    NO_ETCD,
    add_group,
    add_health,
    change_cluster,
    cluster,
    fault,
    get_status,
    incident,
    stopping,
)
from tests.policy.snapshots import ME, RANKS, record, snapshot, view
from yrnode.explain.incidents.routers import list_unrouted_nodes
from yrnode.model.cluster import OperatorRequest, RestartRequest
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.layout import RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, Role, RouterStatus
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components.component import find_unready_dependencies
from yrnode.policy.published_health import build_health

BOTH = ("serve", "green")
UP, DOWN = cluster(), cluster(stopping(fault("n1")))
DRAIN = OperatorRequest(1, restart=RestartRequest(1, 60.0, (), ME, "update"))
DRAINING = cluster(operator_requests={"green": DRAIN})


def add_green(s: Snapshot, phase: Phase, *routed: str) -> Snapshot:
    """A group that is clean has failed."""
    s = add_group(s, "green", record(GroupState.FAILED if phase is Phase.CLEAN else GroupState.RUNNING))
    s = change_cluster(s, reports_by_group={**s.cluster.reports_by_group, "green": {"n2": PhaseReport(1, phase)}})
    return add_health(replace(s, router_layout=RouterLayout(("r",), BOTH, (BOTH,))), "r", routed_groups=routed)


def fail_probes(s: Snapshot) -> Snapshot:
    """The node of green has just lost its power, and is still registered."""
    return add_health(add_green(s, Phase.READY), "r", routed_groups=("serve",), unreachable_replicas=("green",))


def fail_green(s: Snapshot, at: float) -> Snapshot:
    first = fault("n2", at, component="rank/green/0")
    return add_group(add_green(s, Phase.STARTING), "green", stopping(first, incident=incident(first, "green/2")))


def stop_green(s: Snapshot, at: float) -> Snapshot:
    stop = OperatorRequest(1, should_run=False, requested_by=ME, requested_at=at)
    return replace(add_green(s, Phase.STOPPED), operator_requests={**s.operator_requests, "green": stop})


STOPPED = cluster(operator_requests={"serve": OperatorRequest(1, False, requested_by=ME, requested_at=70.0)})
LATE = cluster(unrouted_since={"r": 70.0})
CASES = [
    (add_green(UP, Phase.READY, *BOTH), "SERVING", True),
    (add_green(UP, Phase.STARTING, "serve"), "REDUCED: green is starting", True),
    (add_green(UP, Phase.CLEAN, "serve"), "REDUCED: green has failed", True),
    (add_green(DRAINING, Phase.READY, "serve"), "REDUCED: green is draining (update)", True),
    (add_green(UP, Phase.READY, "serve"), "REDUCED: green is starting (not in the router)", True),
    (add_green(LATE, Phase.READY, "serve"), "REDUCED for 30 s: green is unhealthy (not in the router)", True),
    (fail_probes(UP), "REDUCED: green is unreachable (not in the router)", True),
    (fail_probes(LATE), "REDUCED for 30 s: green is unreachable (not in the router)", True),
    (add_green(UP, Phase.READY, "green"), "REDUCED: serve is starting (not in the router)", False),
    (add_green(DOWN, Phase.READY, "green"), "REDUCED for 12 s: serve is restarting", False),
    (add_green(DOWN, Phase.CLEAN), "NOT SERVING: serve is restarting, green has failed", False),
    (fail_green(DOWN, 57.0), "NOT SERVING for 12 s: serve is restarting, green is restarting", False),
    (fail_green(DOWN, 92.0), "NOT SERVING for 8 s: serve is restarting, green is restarting", False),
    (stop_green(DOWN, 57.0), "NOT SERVING for 12 s: serve is restarting", False),
    (stop_green(DOWN, 97.0), "NOT SERVING for 3 s: serve is restarting", False),
    (stop_green(STOPPED, 97.0), "STOPPED for 3 s: serve is stopped, green is stopped", False),
    (add_green(LATE, Phase.READY), "NOT SERVING for 30 s: router is unhealthy", False),
    (add_green(LATE, Phase.CLEAN, "green"), "NOT SERVING for 30 s: router is unhealthy", False),
    (add_green(cluster(**NO_ETCD), Phase.READY, *BOTH), "UNKNOWN: etcd unreachable for 8 s", True),
]


@pytest.mark.parametrize(("s", "headline", "is_ready"), CASES)
def test_the_headline_and_the_readiness_of_this_node(s: Snapshot, headline: str, is_ready: bool) -> None:
    status = get_status(s)
    assert (status["service"]["headline"], status["ready"]) == (headline, is_ready)


@pytest.mark.parametrize(("listed", "published"), [(("serve",), ("green",)), (BOTH, ()), ((), ())])
def test_a_router_publishes_which_replica_it_lacks_because_of_its_probes(
    listed: tuple[str, ...], published: tuple[str, ...]
) -> None:
    desired = DesiredBackend(Desired.UNCHANGED, "")
    backends = {g: BackendStatus(Backend(g, g, ME, Role.REGULAR, g), desired, g in listed) for g in BOTH}
    s = snapshot(
        router=RouterStatus("vllm-router", "", backends),
        router_layout=RouterLayout((ME,), BOTH, (BOTH,)),
        replica_failures=(ReplicaFailure("green", "n2", Connection.NO_ANSWER),),
    )
    assert build_health(s).unreachable_replicas == published


def test_without_replicas_the_outage_begins_with_the_first_group() -> None:
    s = replace(fail_green(DOWN, 57.0), router_layout=RouterLayout(("r",), BOTH))
    assert get_status(s)["service"]["headline"] == "NOT SERVING for 43 s: serve is restarting, green is restarting"


def test_the_router_has_to_add_each_ready_replica_unless_it_is_drained() -> None:
    assert list_unrouted_nodes(add_green(UP, Phase.STARTING))
    assert not list_unrouted_nodes(add_green(UP, Phase.STARTING, "serve"))
    assert not list_unrouted_nodes(add_green(DRAINING, Phase.READY, "serve"))


@pytest.mark.parametrize(
    ("layout", "waits"),
    [
        (RouterLayout((ME,), ("serve",)), True),
        (RouterLayout((ME,), BOTH), True),
        (RouterLayout((ME,), BOTH, (BOTH,)), False),
        (RouterLayout((ME,), ("green",)), False),
    ],
)
def test_the_router_waits_only_for_groups_that_every_request_needs(layout: RouterLayout, waits: bool) -> None:
    s = snapshot(view(RANKS[0], ComponentState.STARTING), router_layout=layout)
    assert bool(find_unready_dependencies(s.components["router"], s)) is waits
