"""A replica whose node fails the probes leaves the router while another one serves, with and without etcd."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import record, snapshot, view
from yrnode.model.cluster import ClusterState, OperatorRequest, StoredRecord
from yrnode.model.facts import Connection, NodeAbsence, ReplicaFailure
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import Backend, Desired, DesiredBackend, Role
from yrnode.policy.components.component import find_unready_dependencies
from yrnode.policy.components.etcd_ring import list_silent_workers
from yrnode.policy.routing.backends import evaluate_backends, update_known_backends

GROUPS = {"blue": ("a", "b"), "green": ("c", "d")}
BACKENDS = [
    Backend(f"rank/{group}/{node}", group, node, Role.REGULAR, node, nodes)
    for group, nodes in GROUPS.items()
    for node in nodes
]
"""The URL of each is the name of its node."""
A_SILENT = ReplicaFailure("blue", "a", Connection.NO_ANSWER)
C_SILENT = ReplicaFailure("green", "c", Connection.NO_ANSWER)
A_REFUSES = ReplicaFailure("blue", "a", Connection.REFUSED)
A_NEVER_ANSWERED = replace(A_SILENT, has_answered=False)
NO_ETCD = {"cluster_synced": False, "etcd_available": False}


def list_removed(failures: list[ReplicaFailure], known: str = "abcd", absent: str = "", **fields: Any) -> str:
    records = {group: StoredRecord(record(nodes=nodes), 1) for group, nodes in GROUPS.items()}
    reports = {g: {n: PhaseReport(1, Phase.READY) for n in nodes if n not in absent} for g, nodes in GROUPS.items()}
    s = snapshot(
        cluster=ClusterState(1, "data", records, reports),
        router_layout=RouterLayout(("n0",), tuple(GROUPS), (tuple(GROUPS),)),
        replica_failures=tuple(failures),
        known_backends=frozenset(known),
        **fields,
    )
    return "".join(url for url, desired in evaluate_backends(BACKENDS, s).items() if desired.state is Desired.ABSENT)


@pytest.mark.parametrize(
    ("failures", "fields", "removed"),
    [
        ([], NO_ETCD, ""),
        ([A_SILENT], {}, "ab"),
        ([replace(A_REFUSES, is_blocked=True)], {}, "ab"),
        ([A_SILENT], NO_ETCD, "ab"),
        ([A_SILENT], {"absent": "a"}, "ab"),
        ([A_SILENT], {"absent": "c"}, "ab"),
        ([A_SILENT, C_SILENT], {}, ""),
        ([A_SILENT, C_SILENT], NO_ETCD, ""),
        ([A_SILENT], {**NO_ETCD, "known": "ab"}, ""),
        ([A_SILENT], {"operator_requests": {"green": OperatorRequest(1, should_run=False)}}, "cd"),
        ([A_REFUSES], {}, ""),
        ([A_REFUSES], {"absent": "a"}, "ab"),
        ([A_REFUSES], NO_ETCD, "ab"),
        ([A_NEVER_ANSWERED], {}, ""),
        ([replace(A_NEVER_ANSWERED, is_api_port=True)], {}, "ab"),
        ([A_NEVER_ANSWERED], NO_ETCD, "ab"),
    ],
)
def test_a_replica_leaves_as_a_whole_but_never_the_last_one(
    failures: list[ReplicaFailure], fields: dict[str, Any], removed: str
) -> None:
    assert list_removed(failures, **fields) == removed


@pytest.mark.parametrize(
    ("desired", "was_known", "is_known"),
    [
        (DesiredBackend(Desired.PRESENT, ""), False, True),
        (DesiredBackend(Desired.UNCHANGED, ""), True, True),
        (DesiredBackend(Desired.UNCHANGED, ""), False, False),
        (DesiredBackend(Desired.ABSENT, ""), True, False),
        (DesiredBackend(Desired.ABSENT, "", is_temporary=True), True, True),
        (DesiredBackend(Desired.ABSENT, "", is_temporary=True), False, False),
    ],
)
def test_only_a_temporary_removal_is_undone_without_etcd(
    desired: DesiredBackend, was_known: bool, is_known: bool
) -> None:
    known = update_known_backends({"a", "gone"} if was_known else (), {"a": desired})
    assert known == ({"a"} if is_known else set())


@pytest.mark.parametrize(
    ("generation", "fields", "starts"),
    [
        (1, {"etcd_available": False, "etcd_status_since": 100.0}, True),
        (0, {"etcd_available": False, "etcd_status_since": 95.0, "holds_name": False}, False),
        (0, {"etcd_available": False, "etcd_status_since": 90.0, "holds_name": False}, True),
        (1, {"etcd_available": False, "may_use_address": False}, False),
    ],
)
def test_a_router_starts_without_etcd(generation: int, fields: dict[str, Any], starts: bool) -> None:
    router = view("router", ComponentState.STOPPED, generation=generation)
    s = snapshot(router, view("etcd", ComponentState.FAILED), **fields)
    assert (find_unready_dependencies(router, s) == []) is starts


@pytest.mark.parametrize(
    ("fields", "silent"),
    [
        ({}, []),
        ({"replica_failures": (A_SILENT,)}, ["a"]),
        ({"replica_failures": (A_REFUSES, C_SILENT)}, []),
        ({"replica_failures": (A_NEVER_ANSWERED,)}, []),
        ({"absent_nodes": {"a": NodeAbsence(0.0, connection=Connection.NO_ANSWER)}}, ["a"]),
        ({"absent_nodes": {"spare": NodeAbsence(0.0, connection=Connection.NO_ANSWER)}}, []),
        ({"replica_failures": (A_SILENT,), "cluster_synced": False}, []),
        ({"replica_failures": (A_SILENT,), "router_layout": RouterLayout(("n0",), ("blue",))}, []),
    ],
)
def test_a_worker_is_deregistered_if_its_node_is_absent_and_silent(fields: dict[str, Any], silent: list[str]) -> None:
    defaults = {
        "router_layout": RouterLayout(("n0",), tuple(GROUPS), (tuple(GROUPS),)),
        "group_layouts": {"cache": GroupLayout(tuple("abcd"), is_cache=True)},
        "absent_nodes": {"a": NodeAbsence(0.0)},
    }
    assert list_silent_workers(snapshot(**defaults | fields)) == silent
