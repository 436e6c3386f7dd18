"""Which backends the router should have, which changes it needs, and when a drain is complete."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import DEATH, ME, RANKS, cluster_state, record, serve, snapshot, view
from yrnode.model.cluster import ClusterState, OperatorRequest, StoredRecord
from yrnode.model.facts import NodeAbsence
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, DrainStatus, Role
from yrnode.model.snapshot import Snapshot
from yrnode.policy.routing import backends

PRESENT, ABSENT, UNCHANGED = Desired
P, S = Phase, ComponentState
OWN = Backend(RANKS[0], "serve", ME, Role.PREFILL, "http://10.0.0.1:1", (ME, "n1"))
OTHER = Backend("rank/serve/2", "serve", "n1", Role.PREFILL, "http://10.0.0.2:1", (ME, "n1"))
FAR = Backend("rank/far/0", "far", "n2", Role.DECODE, "http://10.0.0.3:1", ("n2", "n3"))
"""Of a group without members on the router's node."""


def reports(own: Phase | None = P.READY, other: Phase | None = P.READY, n: int = 4) -> dict[str, PhaseReport]:
    return {node: PhaseReport(n, p) for node, p in ((ME, own), ("n1", other)) if p is not None}


def create_snapshot(
    published: dict[str, PhaseReport] | None = None,
    *views: Any,
    state: GroupState = GroupState.RUNNING,
    n: int = 4,
    **fields: Any,
) -> Snapshot:
    group = serve(record(state, n), nodes=(ME, "n1"))
    cluster = cluster_state(group, reports() if published is None else published)
    far = {"n2": PhaseReport(7, P.READY), "n3": PhaseReport(7, P.READY)}
    cluster = replace(
        cluster,
        records={**cluster.records, "far": StoredRecord(record(GroupState.RUNNING, 7), 3)},
        reports_by_group={**cluster.reports_by_group, "far": far},
    )
    views = views or tuple(view(name, generation=4) for name in RANKS)
    return snapshot(*views, group=group, cluster=fields.pop("cluster", cluster), **fields)


def own(state: ComponentState = S.READY, **fields: Any) -> Snapshot:
    """The own rank in this state, and the other one ready."""
    shared = {name: fields.pop(name) for name in ("cluster_synced",) if name in fields}
    ranks = view(RANKS[0], state, **{"generation": 4, **fields}), view(RANKS[1], generation=4)
    return create_snapshot(None, *ranks, **shared)


def request(target: str, **fields: Any) -> dict[str, Any]:
    return {"operator_requests": {target: OperatorRequest(1, **fields)}}


UNREACHABLE = {"n1": NodeAbsence(0.0, frozenset({"serve"}))}
OTHER_GROUP_UNREACHABLE = {"n1": NodeAbsence(0.0, frozenset({"far"}))}
TABLE: dict[str, tuple[Backend, Snapshot, Desired, str]] = {
    "ready, another node": (OTHER, create_snapshot(), PRESENT, "generation 4"),
    "ready, another group": (FAR, create_snapshot(), PRESENT, "generation 7"),
    "starting": (OWN, own(S.STARTING), ABSENT, "starting"),
    "stopping": (OWN, own(S.STOPPING), ABSENT, "stopping"),
    "stopping after an exit": (OWN, own(S.STOPPING, stop_cause=DEATH), ABSENT, "stopping: killed by SIGKILL"),
    "cleaning after an exit": (OWN, own(S.CLEANING, cause=DEATH), ABSENT, "cleaning: killed by SIGKILL"),
    "starting after an exit": (OWN, own(S.STARTING, stop_cause=DEATH), ABSENT, "starting"),
    "exited": (OWN, own(exit_cause=DEATH), ABSENT, "killed by SIGKILL"),
    "restart requested": (OWN, own(restart_request=DEATH), ABSENT, "about to stop"),
    "a failing check": (OWN, own(S.UNHEALTHY), PRESENT, "ready"),
    "an older generation": (OWN, own(generation=3), ABSENT, "generation 3"),
    "group restarting": (OWN, create_snapshot(state=GroupState.STOPPING, n=5), ABSENT, "stopping (generation 5)"),
    "group restarting, another node": (
        OTHER,
        create_snapshot(state=GroupState.STOPPING, n=5),
        ABSENT,
        "stopping (generation 5)",
    ),
    "group failed": (OTHER, create_snapshot(state=GroupState.FAILED), ABSENT, "failed"),
    "another node starting": (OTHER, create_snapshot(reports(other=P.STARTING)), ABSENT, "n1 is starting"),
    "another node in an older generation": (
        OTHER,
        create_snapshot({**reports(), "n1": PhaseReport(3, P.READY)}),
        ABSENT,
        "generation 3",
    ),
    "ready while another node starts": (OWN, create_snapshot(reports(other=P.STARTING)), UNCHANGED, "n1 not known"),
    "absent": (OTHER, create_snapshot(reports(other=None)), UNCHANGED, "n1 is absent"),
    "ready while another node is absent": (OWN, create_snapshot(reports(other=None)), UNCHANGED, "n1 not known"),
    "unreachable": (
        OTHER,
        create_snapshot(reports(other=None), absent_nodes=UNREACHABLE),
        ABSENT,
        "n1 is unreachable",
    ),
    "absent, another group unreachable": (
        OTHER,
        create_snapshot(reports(other=None), absent_nodes=OTHER_GROUP_UNREACHABLE),
        UNCHANGED,
        "absent",
    ),
    "phase not published yet": (OWN, create_snapshot(reports(own=None)), UNCHANGED, "n0 is absent"),
    "no record": (FAR, create_snapshot(cluster=ClusterState(9, "uuid")), ABSENT, "never started"),
    "etcd lost data": (OTHER, create_snapshot(records_restored=False), UNCHANGED, "lost data"),
    "etcd unreachable": (OTHER, create_snapshot(cluster_synced=False), UNCHANGED, "etcd unreachable"),
    "etcd unreachable while the group restarts": (
        OTHER,
        create_snapshot(state=GroupState.STOPPING, cluster_synced=False),
        UNCHANGED,
        "etcd unreachable",
    ),
    "etcd unreachable, exited": (OWN, own(exit_cause=DEATH, cluster_synced=False), ABSENT, "SIGKILL"),
    "node stopped": (OWN, create_snapshot(**request(ME, should_run=False, reason="upgrade")), ABSENT, "n0: upgrade"),
    "another node of its group stopped": (OWN, create_snapshot(**request("n1", should_run=False)), ABSENT, "n1"),
    "group stopped": (FAR, create_snapshot(**request("far", should_run=False)), ABSENT, "stop"),
    "another group stopped": (FAR, create_snapshot(**request("serve", should_run=False)), PRESENT, "ready"),
    "node drained": (OTHER, create_snapshot(**request(ME, drain_s=60.0, reason="w")), ABSENT, "drained: w"),
    "node drained, etcd unreachable": (
        OWN,
        create_snapshot(**request(ME, drain_s=60.0), cluster_synced=False),
        ABSENT,
        "drained",
    ),
    "node of another group drained": (FAR, create_snapshot(**request(ME, drain_s=60.0)), PRESENT, "ready"),
    "paused": (OWN, create_snapshot(**request("all", paused=True)), PRESENT, "ready"),
}


@pytest.mark.parametrize(("backend", "s", "desired", "reason"), TABLE.values(), ids=TABLE)
def test_which_backends_the_router_should_have(backend: Backend, s: Snapshot, desired: Desired, reason: str) -> None:
    found = backends.evaluate_backends([OWN, OTHER, FAR], s)[backend.url]
    assert found.state is desired
    assert reason in found.reason


def plan(
    desired: Desired,
    listed: bool,
    registered: set[str] | None = None,
    removed_for_s: float | None = None,
    draining: bool = False,
) -> str:
    """Return the operation that one backend needs, or an empty string."""
    status = BackendStatus(OWN, DesiredBackend(desired, "reason"), listed, draining)
    removed = {} if removed_for_s is None else {OWN.url: removed_for_s}
    return ",".join(change.operation.value for change in backends.plan_changes([status], registered or (), removed))


@pytest.mark.parametrize(
    ("desired", "listed", "expected"),
    [
        (PRESENT, False, "add"),
        (PRESENT, True, ""),
        (ABSENT, True, "remove"),
        (ABSENT, False, ""),
    ],
)
def test_a_backend_is_added_or_removed(desired: Desired, listed: bool, expected: str) -> None:
    assert plan(desired, listed) == expected


@pytest.mark.parametrize(
    ("listed", "draining", "expected"),
    [(True, False, [(OWN, "remove")]), (False, False, [(FAR, "add")]), (True, True, [(FAR, "add")])],
)
def test_a_stalled_group_stays_until_the_router_has_its_substitute(listed, draining, expected):
    stalled = BackendStatus(OWN, DesiredBackend(ABSENT, "stalls", substitutes=("far",)), listed=True)
    substitute = BackendStatus(FAR, DesiredBackend(PRESENT, "ready"), listed, draining)
    changes = backends.plan_changes([stalled, substitute], (), {})
    assert [(change.backend, change.operation.value) for change in changes] == expected


@pytest.mark.parametrize(
    ("desired", "was_registered", "listed", "expected"),
    [
        (UNCHANGED, True, False, "add"),
        (UNCHANGED, False, True, "remove"),
        (UNCHANGED, True, True, ""),
        (UNCHANGED, False, False, ""),
        (PRESENT, False, False, "add"),
        (ABSENT, True, True, "remove"),
    ],
)
def test_a_restarted_router_gets_its_backends_back(
    desired: Desired, was_registered: bool, listed: bool, expected: str
) -> None:
    assert plan(desired, listed, {OWN.url} if was_registered else set()) == expected


def test_a_backend_that_its_own_node_removed_is_added_after_a_delay() -> None:
    assert plan(PRESENT, False, removed_for_s=backends.READD_DELAY_S - 0.1) == ""
    assert plan(PRESENT, False, removed_for_s=backends.READD_DELAY_S) == "add"


def test_a_draining_backend_is_added_again() -> None:
    assert plan(PRESENT, True, draining=True) == "add"
    assert plan(UNCHANGED, True, {OWN.url}, draining=True) == "add"
    assert plan(PRESENT, False, draining=True) == "add"


@pytest.mark.parametrize(
    ("deregistered", "unfinished", "idle_polls", "now", "expected"),
    [
        (True, 0, 2, 3.0, "all requests finished"),
        (True, 0, 1, 3.0, ""),
        (False, 0, 9, 3.0, ""),
        (True, 3, 0, 59.9, ""),
        (True, 3, 0, 60.0, "3 requests"),
        (True, None, 0, 60.0, "unknown number of requests"),
        (False, 0, 9, 60.0, "0 requests"),
    ],
)
def test_a_drain_ends_without_requests_or_at_its_deadline(
    deregistered: bool, unfinished: int | None, idle_polls: int, now: float, expected: str
) -> None:
    cause = backends.find_drain_end(DrainStatus(0.0, 60.0, deregistered, unfinished, idle_polls), now)
    assert (cause is not None) is bool(expected)
    assert cause is None or expected in cause.message
