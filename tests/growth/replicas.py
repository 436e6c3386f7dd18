"""Simulated clusters with many replicas of two nodes each, as the daemon of a relay's node sees them."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from tests.growth.clusters import GROUP, ME, NOW, PASSED, create_spec, make
from yrnode.api.status import build_status
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration, OperatorRequest, RestartRequest, StoredRecord
from yrnode.model.facts import ComponentView, Connection, NodeAbsence, ReplicaFailure
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.identity import DaemonIdentity
from yrnode.model.incident import FaultReport, Incident, NodeFaults, NodeHealth, NodeTime, Problem, RankFault
from yrnode.model.layout import ROUTER, GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.routing import Backend, BackendStatus, Desired, Role, RouterStatus
from yrnode.node.decisions import decide_actions
from yrnode.node.reporting.incident_tracker import IncidentTracker
from yrnode.node.state import NodeState
from yrnode.policy.plan import get_next_deadline
from yrnode.policy.published_health import build_health
from yrnode.policy.ranks.collapses import update_collapses
from yrnode.policy.routing import backends, escalation
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.telemetry.events import EventLog

STAGES = ("healthy", "hung", "drained", "restarting", "lost")
"""Which state all replicas but this node's have. Only half of them lose their machines."""
RELAYS = 4


def make_replicas(stage: str, nodes: int, name: Callable[[str], str] = str) -> NodeState:
    """`name` converts the names of the nodes and of the groups."""
    state = make("quiet", nodes=2, name=name)
    names = [name(f"n{number}") for number in range(nodes)]
    groups = {name(f"g{at}" if at else GROUP): tuple(names[at : at + 2]) for at in range(0, nodes, 2)}
    state.cluster_nodes = tuple(names)
    state.clock_offsets = dict.fromkeys(names, 0.0)
    state.group_layouts = {group: GroupLayout(own, rank_count=2) for group, own in groups.items()}
    state.router_layout = RouterLayout(tuple(names[: 2 * RELAYS : 2]), tuple(groups), (tuple(groups),), is_relay=True)
    spec = replace(create_spec(ROUTER, Tier.ROUTER), is_relay=True)
    router = ComponentView(
        spec, ComponentState.READY, NOW - 60, instance="i", pid=1, checks=PASSED, ready_at=NOW - 60
    )
    state.adopt_component(router)
    for at, (group, own) in enumerate(groups.items()):
        is_affected = at >= len(groups) // 2 if stage == "lost" else at > 0
        _add_group(state, group, own, stage if is_affected else "healthy")
    _add_router_status(state)
    return state


def _add_group(state: NodeState, group: str, nodes: tuple[str, ...], stage: str) -> None:
    record = replace(state.groups[GROUP].record, nodes=nodes)
    cause = Cause(Reason.HUNG, "hangs", "", f"rank/{group}/0", nodes[0])
    since = NodeTime(nodes[0], NOW - 20)
    report = PhaseReport(record.generation, Phase.READY)
    health = NodeHealth()
    if stage == "hung":
        health = NodeHealth(
            problems=(Problem(cause, since, (group,)),), faults=NodeFaults((RankFault(group, cause),))
        )
    elif stage == "drained":
        request = OperatorRequest(1, restart=RestartRequest(record.generation, 60.0, (), ME, "restart requested"))
        state.operator_requests = {**state.operator_requests, group: request}
    elif stage == "restarting":
        incident = Incident(f"{group}/{record.generation + 1}", since, (cause,), is_final=False)
        record = replace(record, generation=record.generation + 1, state=GroupState.STOPPING)
        record = replace(record, cause=cause, incident=incident)
        report = PhaseReport(record.generation, Phase.STOPPING, ended=(FaultReport(cause, since),))
    cluster = replace(state.cluster, records={**state.cluster.records, group: StoredRecord(record, 5)})
    if stage == "lost":
        absence = NodeAbsence(NOW - 45, frozenset({group}), Connection.NO_ANSWER)
        state.absent_nodes = {**state.absent_nodes, **dict.fromkeys(nodes, absence)}
        state.replica_failures += tuple(ReplicaFailure(group, node, Connection.NO_ANSWER) for node in nodes)
    elif group != GROUP:
        reports = {**cluster.reports_by_group, group: dict.fromkeys(nodes, report)}
        present = {**cluster.nodes, **dict.fromkeys(nodes, NodeRegistration("i", health=health))}
        cluster = replace(cluster, reports_by_group=reports, nodes=present)
    state.cluster = cluster


def list_backends(state: NodeState) -> list[Backend]:
    return [
        Backend(f"rank/{group}/{rank}", group, node, Role.REGULAR, f"http://{node}", layout.nodes)
        for group, layout in state.group_layouts.items()
        for rank, node in enumerate(layout.nodes)
    ]


def _add_router_status(state: NodeState) -> None:
    ranks = list_backends(state)
    desired = backends.evaluate_backends(ranks, state.create_snapshot(NOW))
    statuses = {b.url: BackendStatus(b, desired[b.url], desired[b.url].state is Desired.PRESENT) for b in ranks}
    state.router = RouterStatus("relay", "http://relay", statuses)
    state.relay_backends = tuple(ranks)
    routed = tuple(dict.fromkeys(status.backend.group for status in statuses.values() if status.listed))
    nodes = state.cluster.nodes
    relays = (node for node in state.router_layout.nodes if node in nodes)
    relays = {node: replace(nodes[node], health=replace(nodes[node].health, routed_groups=routed)) for node in relays}
    state.cluster = replace(state.cluster, nodes={**nodes, **relays})


def create_reconcile(state: NodeState) -> Callable[[], object]:
    """The decisions and reports of one reconcile, and the state for the relay. Some node has just published."""
    ranks = list_backends(state)

    def reconcile() -> object:
        state.cluster = replace(state.cluster)
        snapshot = state.create_snapshot(NOW, 0.5)
        desired = backends.evaluate_backends(ranks, snapshot)
        return (
            decide_actions(snapshot),
            get_next_deadline(snapshot),
            update_collapses(snapshot),
            escalation.decide_change(snapshot),
            backends.select_relay_backends(ranks, desired, snapshot),
            build_health(state.create_snapshot(NOW)),
            observe_serving(build_overview(later := state.create_snapshot(NOW)), later),
            build_relay_state(state.create_snapshot(NOW)),
        )

    return reconcile


def create_status(state: NodeState) -> Callable[[], object]:
    return lambda: build_status(state.create_snapshot(NOW), DaemonIdentity(ME, "growth", "1.0", 0.0), NOW, NOW)


def create_tracking(state: NodeState, directory: Path) -> Callable[[], object]:
    """The first reconcile that finds the incidents, and the next one."""

    def track() -> object:
        state.lost_machines = {}
        tracker = IncidentTracker(state, EventLog(Path(tempfile.mkdtemp(dir=directory), "events.jsonl")))
        tracker._last_seen.update(dict.fromkeys(state.cluster_nodes, NodeRegistration("i")))
        return [tracker.update_incidents(state.create_snapshot(NOW)) for _ in range(2)], create_reconcile(state)()

    return track
