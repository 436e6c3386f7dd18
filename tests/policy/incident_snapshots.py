"""Builders for the view of n0 at 100 s of a cluster of three nodes. Wall clocks equal the monotonic clock of n0."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.policy.snapshots import ME, RANKS, cluster_state, record, serve, snapshot, view
from yrnode.api.status import build_status
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import KnownNames, NodeRegistration
from yrnode.model.facts import ComponentView, Connection, NodeAbsence
from yrnode.model.group import GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.identity import DaemonIdentity
from yrnode.model.incident import FaultReport, Incident, NodeFaults, NodeHealth, NodeTime, Problem, RankFault
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.node_faults import SERVICE_FAILURES, is_about_router

NODES = (ME, "n1", "n2")
NO_ETCD: dict[str, Any] = {"etcd_available": False, "cluster_synced": False, "etcd_status_since": 92.0}


def fault(node: str, at: float = 88.0, reason: Reason = Reason.EXITED, **fields: Any) -> FaultReport:
    """Of the first rank of the node."""
    cause = Cause(reason, reason.value, "", f"rank/serve/{2 * NODES.index(node)}", node)
    return FaultReport(replace(cause, **fields), NodeTime(node, at))


def incident(first: FaultReport, name: str = "serve/2", **fields: Any) -> Incident:
    return Incident(name, first.at, (first.cause,), **fields)


def stopping(first: FaultReport, **fields: Any) -> GroupRecord:
    """The record of generation 2, written by the node that has noticed this fault."""
    opened = incident(first, is_final=False, typical_start_s=60.0)
    return replace(record(GroupState.STOPPING, 2, cause=first.cause, incident=opened), **fields)


def starting(first: FaultReport, **fields: Any) -> GroupRecord:
    return stopping(first, state=GroupState.RUNNING, incident=incident(first, typical_start_s=60.0), **fields)


def cluster(
    current: GroupRecord | None = None, *views: ComponentView, ended: tuple[FaultReport, ...] = (), **fields: Any
) -> Snapshot:
    """All nodes are clean if the record is not running, else starting during an incident, else ready."""
    current = replace(current or record(), nodes=NODES)
    phase, state = Phase.CLEAN, ComponentState.CLEANING
    if current.state is GroupState.RUNNING:
        phase = Phase.STARTING if current.incident else Phase.READY
        state = ComponentState(phase.value)
    ranks = [view(name, state, since=100.0, generation=current.generation, cleanup_done=True) for name in RANKS]
    by_node = {node: tuple(report for report in ended if report.at.node == node) for node in NODES}
    group = serve(current, nodes=NODES, ended=by_node[ME])
    reports = {node: PhaseReport(current.generation, phase, ended=by_node[node]) for node in NODES}
    defaults = {
        "cluster": cluster_state(group, reports, nodes=dict.fromkeys(NODES, NodeRegistration("i"))),
        "group_layouts": {"serve": GroupLayout(NODES, rank_count=6)},
        "clock_offsets": {"n1": 0.0, "n2": 0.0},
        "names": KnownNames(frozenset(NODES), frozenset({"serve", "worker"})),
    }
    return snapshot(*ranks, *views, group=group, **defaults | fields)


def change_cluster(s: Snapshot, **fields: Any) -> Snapshot:
    return replace(s, cluster=replace(s.cluster, **fields))


def change_group(s: Snapshot, **fields: Any) -> Snapshot:
    return replace(s, groups={"serve": replace(s.groups["serve"], **fields)})


def lose(s: Snapshot, node: str, connection: Connection = Connection.NO_ANSWER, **fields: Any) -> Snapshot:
    """The node's keys have expired at 93 s."""
    groups = frozenset(() if connection is Connection.ACCEPTED else ["serve"])
    nodes = {name: value for name, value in s.cluster.nodes.items() if name != node}
    reports = {name: value for name, value in s.cluster.phase_reports("serve").items() if name != node}
    s = replace(s, absent_nodes={**s.absent_nodes, node: NodeAbsence(93.0, groups, connection, **fields)})
    return change_cluster(s, nodes=nodes, reports_by_group={"serve": reports})


def add_health(s: Snapshot, node: str, **fields: Any) -> Snapshot:
    """Let the node publish these fields, and the faults that a daemon publishes beside such problems."""
    problems = fields.get("problems", ())
    reasons = {problem.cause.reason for problem in problems}
    faults = NodeFaults(
        ranks=tuple(RankFault(problem.interrupts, problem.cause) for problem in problems if problem.interrupts),
        is_router_impaired=any(map(is_about_router, problems)),
        is_service_failing=not reasons.isdisjoint(SERVICE_FAILURES),
        is_host_faulty=Reason.HOST_FAULT in reasons,
    )
    health = NodeHealth(**{"faults": faults, **fields})
    return change_cluster(s, nodes={**s.cluster.nodes, node: NodeRegistration("i", health=health)})


def add_problem(s: Snapshot, reason: Reason, **fields: Any) -> Snapshot:
    """Of a rank on n1, since 88 s."""
    report = fault("n1", reason=reason)
    return add_health(s, "n1", problems=(Problem(report.cause, report.at, **fields),))


def add_router(s: Snapshot, *routed: str) -> Snapshot:
    """On a node of its own, r, for the group serve."""
    return add_health(replace(s, router_layout=RouterLayout(("r",), ("serve",))), "r", routed_groups=routed)


def add_group(s: Snapshot, name: str, current: GroupRecord) -> Snapshot:
    """On n2 only."""
    layouts = {**s.group_layouts, name: GroupLayout(("n2",), rank_count=1)}
    return replace(s, group_layouts=layouts, cluster=s.cluster.with_record(name, current, 8))


def get_status(s: Snapshot) -> dict[str, Any]:
    return build_status(s, DaemonIdentity(ME, "c", "1.0", 0.0), s.now, s.now + s.wall_offset_s)
