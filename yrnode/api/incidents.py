"""Build the JSON about the whole cluster: the first part of `GET /status`, and `GET /incidents`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from yrnode.api.starts import list_incident_starts
from yrnode.api.timestamps import WallClock, format_timestamp
from yrnode.explain.incidents import history, outlook
from yrnode.explain.incidents.advice import find_variant
from yrnode.explain.incidents.commands import place_commands
from yrnode.explain.incidents.culprit import describe_culprits
from yrnode.explain.incidents.groups import list_phases
from yrnode.explain.incidents.headline import ServingState, describe_headline
from yrnode.explain.incidents.overview import Overview, build_overview
from yrnode.explain.incidents.present_roles import list_single_points
from yrnode.explain.incidents.problems import describe_problem
from yrnode.explain.incidents.repetition import list_recent_repetitions
from yrnode.explain.incidents.repetition_advice import describe_pattern
from yrnode.explain.incidents.routers import holds_address
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.explain.status.operation_progress import estimate_remaining_time
from yrnode.model.cause import Cause, Reason
from yrnode.model.derived import derive_once
from yrnode.model.event import Event, EventType
from yrnode.model.group import GroupState, Phase
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import IncidentSummary, Problem
from yrnode.model.message import Message
from yrnode.model.repetition import Repetition
from yrnode.model.revision import get_number
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import format_time_span
from yrnode.policy.cluster.operator_requests import ALL_TARGETS, get_group_record

if TYPE_CHECKING:
    from yrnode.interface.availability import SinglePointJson
    from yrnode.interface.incidents import (
        AdviceJson,
        CulpritJson,
        CurrentIncidentJson,
        FailedAttemptJson,
        IncidentFactsJson,
        ObstacleJson,
        OpenIncidentJson,
        PastIncidentJson,
        RepetitionJson,
    )
    from yrnode.interface.status import ClusterGroupJson, ClusterStatusJson, NodeJson, ServiceJson


def build_cluster_status(overview: Overview, snapshot: Snapshot, clock: WallClock) -> ClusterStatusJson:
    return {
        "service": _build_headline(overview, snapshot, clock),
        "incidents": [_build_open_incident(summary, overview, snapshot, clock) for summary in overview.incidents],
        "problems": [
            {
                **_build_problem(problem, snapshot, clock),
                "advice": _build_advice(outlook.advise_on_problem(problem, overview.problems, snapshot), snapshot),
            }
            for problem in overview.problems
        ],
        "repetitions": [_build_repetition(repetition, snapshot) for repetition in list_recent_repetitions(snapshot)],
        "single_points": _build_single_points(overview, snapshot),
        "cluster_groups": {name: _build_group(name, overview, snapshot) for name in overview.groups},
        "nodes": _build_nodes(overview, snapshot),
        "routers": {
            node: {
                "state": part.condition.value,
                "detail": part.detail,
                "holds_address": holds_address(node, snapshot),
            }
            for node, part in overview.routers.items()
        },
        "router_address": snapshot.router_layout.address or None,
    }


def list_incidents(
    snapshot: Snapshot, events: Sequence[Event], clock: WallClock
) -> list[CurrentIncidentJson | PastIncidentJson]:
    """Return the open incidents, then the past ones, newest first."""
    overview = build_overview(snapshot)
    found: dict[str, CurrentIncidentJson | PastIncidentJson] = {}
    for summary in overview.incidents:
        starts = list_incident_starts(summary, snapshot)
        current: CurrentIncidentJson = {**_build_open_incident(summary, overview, snapshot, clock), "starts": starts}
        found[summary.incident.name] = current
    for name, event in reversed(history.find_last_events(events).items()):
        if name not in found and event.incident is not None and event.type is not EventType.INCIDENT_MERGED:
            state = "closed" if event.type is EventType.INCIDENT_CLOSED else "unknown"
            began_at = format_timestamp(event.at - event.incident.duration_s)
            facts = _build_incident(event.incident, state, began_at, snapshot)
            past: PastIncidentJson = {**facts, "starts": list_incident_starts(event.incident, snapshot)}
            found[name] = past
    return list(found.values())


def _build_headline(overview: Overview, snapshot: Snapshot, clock: WallClock) -> ServiceJson:
    headline = overview.headline
    pauses = {
        p.cause.component: snapshot.to_monotonic(p.since)
        for p in overview.problems
        if p.cause.reason is Reason.PAUSED
    }
    is_undisturbed = not overview.incidents and not any(problem.blocks for problem in overview.problems)
    may_start = headline.state in (ServingState.STARTING, ServingState.NOT_SERVING) and is_undisturbed
    remaining_s = estimate_remaining_time(snapshot) if may_start else None
    is_impaired = headline.state in (ServingState.NOT_SERVING, ServingState.REDUCED)
    is_planned = is_impaired and observe_serving(overview, snapshot).is_planned
    notes = ["planned"] if is_planned and headline.state is ServingState.NOT_SERVING else []
    notes += [f"expected ready in about {format_time_span(max(1, remaining_s))}"] if remaining_s else []
    for name, at in pauses.items():
        target = Message("all components", "所有组件") if name == ALL_TARGETS else name
        notes.append(f"healing of {target} paused for {format_time_span(snapshot.now - at)}")
    return {
        "state": headline.state.value,
        "headline": "; ".join((describe_headline(headline, snapshot.now), *notes)),
        "is_planned": is_planned,
        "since": None if headline.since is None else clock.format(headline.since),
        "parts": {
            name: {"state": part.condition.value, "detail": part.detail} for name, part in headline.parts.items()
        },
        "paused": {name: clock.format(at) for name, at in pauses.items()},
        "remaining_s": remaining_s and round(remaining_s, 1),
    }


def _build_cause(cause: Cause) -> CulpritJson:
    return {
        "kind": cause.reason.value,
        "node": cause.node,
        "component": cause.component,
        "message": cause.message,
        "detail": cause.detail,
        "variant": find_variant(cause),
        "exit_code": cause.exit_code,
        "signal": cause.signal,
        "error": cause.error,
    }


def _build_advice(advice: outlook.Advice, snapshot: Snapshot) -> AdviceJson:
    by_node = place_commands(advice.commands, advice.values["node"], snapshot)
    return {
        "kind": advice.kind.value,
        "action_needed": advice.action_needed,
        "text": advice.text,
        "commands": by_node.pop(snapshot.node_name),
        "remote_commands": by_node,
        "runbook": advice.runbook,
        "values": advice.values,
    }


def _build_attempt(cause: Cause) -> FailedAttemptJson:
    return {**_build_cause(cause), "text": cause.describe()}


def _build_problem(problem: Problem, snapshot: Snapshot, clock: WallClock) -> ObstacleJson:
    since = clock.format(snapshot.to_monotonic(problem.since))
    return {**_build_cause(problem.cause), "text": describe_problem(problem.cause), "since": since}


def _build_repetition(repetition: Repetition, snapshot: Snapshot) -> RepetitionJson:
    return {
        "target": repetition.target,
        "incidents": list(repetition.incidents),
        "first_at": format_timestamp(repetition.first_at),
        "last_at": format_timestamp(repetition.last_at),
        "patterns": [
            {
                "kind": pattern.kind.value,
                "neighbour": pattern.neighbour.value if pattern.neighbour else None,
                "value": pattern.value,
                "count": pattern.count,
                "text": describe_pattern(pattern),
            }
            for pattern in repetition.patterns
        ],
        "advice": _build_advice(outlook.advise_on_repetition(repetition), snapshot),
    }


def _build_incident(summary: IncidentSummary, state: str, began_at: str, snapshot: Snapshot) -> IncidentFactsJson:
    incident = summary.incident
    repetition = snapshot.repetitions.get(summary.incident.name)
    return {
        "name": incident.name,
        "kind": incident.culprits[0].reason.value,
        "cause": describe_culprits(incident),
        "culprits": [_build_cause(cause) for cause in incident.culprits],
        "certainty": incident.certainty.value,
        "affected": [str(affected) for affected in summary.affected],
        "duration_s": round(summary.duration_s, 1),
        "phases": summary.phases,
        "includes": list(summary.merged),
        "requests_in_flight": incident.in_flight,
        "deadly_request": summary.deadly_request or None,
        "state": state,
        "began_at": began_at,
        "repetition": _build_repetition(repetition, snapshot) if repetition else None,
    }


def _build_open_incident(
    summary: IncidentSummary, overview: Overview, snapshot: Snapshot, clock: WallClock
) -> OpenIncidentJson:
    found = outlook.build_outlook(summary, overview.problems, snapshot)
    return {
        **_build_incident(summary, "open", clock.format(snapshot.now - summary.duration_s), snapshot),
        "obstacle": _build_problem(found.obstacle, snapshot, clock) if found.obstacle else None,
        "last_attempt": _build_attempt(found.last_attempt) if found.last_attempt else None,
        "remaining_s": found.remaining_s and round(found.remaining_s, 1),
        "estimate_outdated": any(affected.name in snapshot.start_times.outdated for affected in summary.affected),
        "advice": _build_advice(found.advice, snapshot),
    }


def _build_group(name: str, overview: Overview, snapshot: Snapshot) -> ClusterGroupJson:
    record = get_group_record(name, snapshot) if snapshot.cluster_synced or name in snapshot.groups else None
    state = overview.groups[name].condition.value
    return {
        "state": state,
        "generation": record.generation if record else None,
        "revision": (get_number(record.rollout.revision) or None) if record else None,
        "incident": _index_incidents(overview).get(name),
    }


@derive_once
def _index_incidents(overview: Overview) -> dict[str, str]:
    """Return the name of the first incident of each affected group or component."""
    return {str(each): summary.incident.name for summary in reversed(overview.incidents) for each in summary.affected}


def _build_nodes(overview: Overview, snapshot: Snapshot) -> dict[str, NodeJson]:
    phases = group_pairs(
        (node, (group, phase))
        for group in overview.groups
        for node, phase in _list_shown_phases(group, overview, snapshot).items()
    )
    problems = group_pairs((problem.cause.node, problem.cause.reason.value) for problem in overview.problems)
    # In the order of the cluster file, which is the same on all nodes.
    names = [*phases, *sorted((snapshot.node_name, *snapshot.other_nodes))]
    return {
        node: {
            "state": _get_node_state(node, snapshot),
            "is_stopped": node in snapshot.operator_requests and snapshot.operator_requests[node].stops_target,
            "phases": dict(phases.get(node, ())),
            "problems": list(dict.fromkeys(problems.get(node, ()))),
        }
        for node in dict.fromkeys(names)
    }


def _list_shown_phases(group: str, overview: Overview, snapshot: Snapshot) -> dict[str, str]:
    """Return the nodes' phases as they are shown.

    A node publishes `stopping` until its dependencies are ready, but a first start has nothing to stop.
    """
    phases = list_phases(group, snapshot, overview.get_faults(group))
    record = get_group_record(group, snapshot)
    if record is None or record.generation > 1 or record.state is not GroupState.STOPPING:
        return phases
    return {node: Phase.STARTING.value if phase == Phase.STOPPING else phase for node, phase in phases.items()}


def _get_node_state(node: str, snapshot: Snapshot) -> str:
    if node != snapshot.node_name and not snapshot.cluster_synced:
        return "unknown"
    if node == snapshot.node_name or node in snapshot.cluster.nodes:
        return "up"
    return "fenced" if node in snapshot.cluster.fences else "absent"


def _build_single_points(overview: Overview, snapshot: Snapshot) -> list[SinglePointJson]:
    return [
        {
            "kind": point.risk.value,
            "nodes": list(point.nodes),
            "effect": point.effect.value,
            "text": point.text,
            "cure": point.cure,
            "can_fail_over": point.can_fail_over,
            "values": point.values,
        }
        for point in list_single_points(overview, snapshot)
    ]
