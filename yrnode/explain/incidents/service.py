"""Determine what the requests of users experience: the condition of each group, and the headline of the status."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from yrnode.model.cause import Cause, Reason
from yrnode.model.group import GroupRecord, GroupState, Phase
from yrnode.model.incident import IncidentSummary, NodeHealth, NodeTime, Problem
from yrnode.model.layout import ROUTER, RouterLayout
from yrnode.model.snapshot import Connection, Snapshot
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import phase, routers
from yrnode.policy.routing.backends import find_fault
from yrnode.policy.routing.route import find_service_failure

ROUTER_START_S = 20.0
"""A router starts and receives its backends within this time."""
NOT_IN_ROUTER = "not in the router"


class Condition(str, Enum):
    """Of a group or of the router."""

    READY = "ready"
    STARTING = "starting"  # for the first time, or after a shutdown
    RESTARTING = "restarting"
    RECOVERING = "recovering"  # inside its engines
    DRAINING = "draining"
    UNHEALTHY = "unhealthy"  # does not work, and does not restart now
    UNANSWERED = "unanswered"  # requests through the router fail, and the faulty part is not known
    UNREACHABLE = "unreachable"
    FAILED = "failed"
    STOPPED = "stopped"
    UNKNOWN = "unknown"


WORKING = (Condition.READY, Condition.UNKNOWN)
"""A part with one of these conditions may serve requests. The better one is first."""


class ServiceState(str, Enum):
    SERVING = "serving"
    REDUCED = "reduced"
    NOT_SERVING = "not-serving"
    STARTING = "starting"
    STOPPED = "stopped"
    UNKNOWN = "unknown"


_STATES = {
    ServiceState.NOT_SERVING: (
        Condition.RESTARTING,
        Condition.RECOVERING,
        Condition.UNHEALTHY,
        Condition.UNANSWERED,
        Condition.UNREACHABLE,
        Condition.FAILED,
    ),
    ServiceState.STOPPED: (Condition.STOPPED, Condition.DRAINING),
    ServiceState.STARTING: (Condition.STARTING,),
    ServiceState.UNKNOWN: (Condition.UNKNOWN,),
}
"""The first state counts for which a required part has one of the conditions."""


@dataclass(frozen=True)
class ServicePart:
    """A group or the router. `since`: monotonic seconds, if it is not ready. `detail`: for stopped and unknown.
    A ready group has both if it has lost ranks."""

    condition: Condition
    since: float | None = None
    detail: str = ""


@dataclass(frozen=True)
class ServiceSummary:
    """`parts`: those that are the reason for the state. `since`: monotonic seconds, if its beginning is known."""

    state: ServiceState
    parts: Mapping[str, ServicePart]
    since: float | None = None


def list_phases(group: str, snapshot: Snapshot, problems: Sequence[Problem]) -> dict[str, str]:
    """By node: its phase in the present generation, `unhealthy` if a rank does not work, or `unknown`."""
    record = operator_requests.get_group_record(group, snapshot)
    view = snapshot.groups.get(group)
    reports = dict(snapshot.cluster.phase_reports(group)) if snapshot.cluster_synced else {}
    if view is not None:
        # This node's phase may not be published yet.
        reports[snapshot.node_name] = phase.build_report(view, snapshot)
    # A node publishes `stopping` only after a delay.
    phases = {
        n: (r.phase if record and r.generation == record.generation else Phase.STOPPING).value
        for n, r in reports.items()
    }
    unhealthy = {problem.cause.node: Condition.UNHEALTHY.value for problem in problems if problem.interrupts == group}
    nodes = (view or snapshot.group_layouts[group]).nodes or (snapshot.node_name,)
    return {node: unhealthy.get(node) or phases.get(node, Condition.UNKNOWN.value) for node in nodes}


def evaluate_group(
    name: str, snapshot: Snapshot, problems: Sequence[Problem], incident: IncidentSummary | None
) -> ServicePart:
    record = operator_requests.get_group_record(name, snapshot)
    phases = list_phases(name, snapshot, problems)
    if record is not None and record.recovery.vacated_nodes:
        phases = {node: phases[node] for node in record.recovery.list_remaining_nodes(phases)}
    if requested := _find_requested_stop(name, tuple(phases), snapshot):
        return requested
    is_readable = snapshot.cluster_synced or name in snapshot.groups
    if not is_readable or (record is None and not snapshot.records_restored):
        return _create_unknown("", snapshot)
    if record is None:
        # After a loss of etcd's data, only the group's own nodes could restore it.
        fenced = phases.keys() & snapshot.cluster.fences.keys()
        off = [absence.since for node, absence in snapshot.absent_nodes.items() if node in fenced]
        return ServicePart(Condition.UNREACHABLE, min(off)) if off else ServicePart(Condition.STARTING)
    unknown = [node for node, value in phases.items() if value == Condition.UNKNOWN.value]
    known = set(phases.values()) - {Condition.UNKNOWN.value}
    # While it waits for etcd, a node's report, a coupled group or the router's test, an incident stays open.
    is_coupled = (snapshot.groups.get(name) or snapshot.group_layouts[name]).coupled_groups
    is_kept_open = unknown or is_coupled or not snapshot.cluster_synced or find_service_failure(problems)
    # Its nodes cannot close it until they follow the replacement of a node.
    has_new_replacement = snapshot.cluster.replacements.count > record.replacements
    may_be_over = record.incident and known == {Phase.READY.value} and (is_kept_open or has_new_replacement)
    if record.recovery.is_active or (record.recovery.count and record.incident and not may_be_over):
        return ServicePart(Condition.RECOVERING, snapshot.now - incident.duration_s if incident else None)
    if (incident is not None and not may_be_over) or record.state is GroupState.FAILED:
        condition = Condition.FAILED if record.state is GroupState.FAILED else Condition.RESTARTING
        return ServicePart(condition, snapshot.now - incident.duration_s if incident else None)
    absences = [snapshot.absent_nodes[node] for node in unknown if node in snapshot.absent_nodes]
    lost = [absence.since for absence in absences if name in absence.unreachable_groups]
    # A lost node also stalls the other ranks.
    if not lost and (faults := [problem for problem in problems if problem.interrupts == name]):
        since = min(snapshot.to_monotonic(problem.since) for problem in faults)
        if any(problem.cause.reason is Reason.ASLEEP for problem in faults):
            return ServicePart(Condition.STOPPED, since, "asleep")
        return ServicePart(Condition.UNHEALTHY, since)
    if record.state is GroupState.STOPPING or known - {Phase.READY.value, Condition.UNHEALTHY.value}:
        return _evaluate_start(record, phases, snapshot)
    if lost:
        return ServicePart(Condition.UNREACHABLE, min(lost))
    return _create_unknown(unknown[0], snapshot) if unknown else _evaluate_lost_ranks(name, record, snapshot)


def _evaluate_lost_ranks(name: str, record: GroupRecord, snapshot: Snapshot) -> ServicePart:
    if not record.recovery.losses:
        return ServicePart(Condition.READY)
    count = snapshot.group_layouts[name].rank_count
    since = snapshot.to_monotonic(record.recovery.losses[0].at)
    return ServicePart(Condition.READY, since, f"with {count - len(record.recovery.lost_ranks)} of {count} ranks")


def _find_requested_stop(name: str, nodes: Sequence[str], snapshot: Snapshot) -> ServicePart | None:
    requests = snapshot.operator_requests
    for request in (requests[target] for target in (name, *nodes) if target in requests):
        if request.stops_target:
            since = snapshot.to_monotonic(NodeTime(request.requested_by, request.requested_at))
            condition = Condition.DRAINING if request.should_run else Condition.STOPPED
            return ServicePart(condition, since, request.reason)
    for group, restart in operator_requests.find_pending_restarts(snapshot).items():
        if name in (group, *restart.coupled_groups):
            return ServicePart(Condition.DRAINING, None, restart.reason)
    return None


def _evaluate_start(record: GroupRecord, phases: Mapping[str, str], snapshot: Snapshot) -> ServicePart:
    """A group without an incident starts, or restarts on request."""
    since = snapshot.to_monotonic(record.began_at) if record.began_at else None
    reason = record.cause.reason
    is_incomplete = any(n in snapshot.absent_nodes or value == Phase.STOPPED.value for n, value in phases.items())
    if reason is Reason.SHUTDOWN and (is_incomplete or snapshot.shutting_down):
        return ServicePart(Condition.STOPPED, since, f"yrnode was shut down on {record.written_by}")
    if reason in (Reason.START, Reason.SHUTDOWN):
        return ServicePart(Condition.STARTING)
    if reason in (Reason.OPERATOR, Reason.COUPLED):
        return ServicePart(Condition.RESTARTING, since, record.cause.message)
    # The cause of an incident that is over does not explain this start.
    return ServicePart(Condition.RESTARTING)


def _create_unknown(node: str, snapshot: Snapshot) -> ServicePart:
    if not snapshot.etcd_available:
        return ServicePart(Condition.UNKNOWN, snapshot.etcd_status_since, "etcd unreachable")
    if not snapshot.cluster_synced or not node:
        return ServicePart(Condition.UNKNOWN, None, "no updates from etcd")
    absence = snapshot.absent_nodes.get(node)
    return ServicePart(Condition.UNKNOWN, absence.since if absence else None, f"no report from node {node}")


def evaluate_cache(name: str, snapshot: Snapshot, incident: IncidentSummary | None) -> ServicePart:
    """Workers also stop and start alone, so the phases of the nodes count."""
    record = operator_requests.get_group_record(name, snapshot)
    phases = list_phases(name, snapshot, ())
    if record is not None and record.state is GroupState.FAILED:
        return ServicePart(Condition.FAILED)
    if incident is not None:
        return ServicePart(Condition.RESTARTING)
    values = {value for node, value in phases.items() if node not in snapshot.cluster.fences}
    if values & {Phase.STARTING.value, Phase.STOPPING.value, Phase.CLEAN.value}:
        return ServicePart(Condition.STARTING)
    if Condition.UNKNOWN.value in values:
        return ServicePart(Condition.UNKNOWN)
    return ServicePart(Condition(values.pop()) if len(values) == 1 else Condition.UNHEALTHY)


def evaluate_router(
    node: str,
    snapshot: Snapshot,
    health: NodeHealth | None,
    groups: Mapping[str, ServicePart],
    incident: IncidentSummary | None,
) -> ServicePart:
    """`health`: of the router's node. A router counts as ready if it passes requests to the groups that are."""
    layout = snapshot.router_layout
    connection = snapshot.router_connections.get(node)
    ready = [name for name in layout.groups if groups[name].condition is Condition.READY]
    # No router starts before the cluster has a revision.
    is_first_start = snapshot.revisions.is_provisional and snapshot.cluster.current_revision is None
    if health is None or health.routed_groups is None:
        unknown = _create_unknown(node, snapshot)
        # Without an answer from etcd either, this node may be the one that is cut off.
        is_lost = connection is Connection.REFUSED or (connection is Connection.NO_ANSWER and snapshot.cluster_synced)
        is_needed = not is_first_start and layout.can_answer_with(
            [name for name in layout.groups if groups[name].condition not in (Condition.STARTING, Condition.STOPPED)]
        )
        # The router may have outlived etcd for a long time.
        lost_at = unknown.since if snapshot.cluster_synced else None
        return ServicePart(Condition.UNREACHABLE, lost_at) if is_lost and is_needed and not health else unknown
    reported = health.revisions.components.get(ROUTER)
    if reported and not reported.should_run and (stop := _find_requested_stop(node, (), snapshot)):
        return stop
    failure = find_service_failure(health.problems)
    if failure is not None and set(layout.groups) <= set(failure.blocks):
        return ServicePart(Condition.UNANSWERED, snapshot.to_monotonic(failure.since))
    if incident is not None and not (failure and health.routed_groups):
        return ServicePart(Condition.RESTARTING, snapshot.now - incident.duration_s)
    if not health.routed_groups:
        for problem in (problem for problem in health.problems if problem.cause.component == ROUTER):
            since = snapshot.to_monotonic(problem.since)
            if problem.cause.reason is Reason.OPERATOR:
                return ServicePart(Condition.STOPPED, since, problem.cause.detail)
            if is_first_start and problem.cause.reason is Reason.REVISION_BLOCKED:
                return ServicePart(Condition.STARTING)
            return ServicePart(Condition.UNHEALTHY, since)
    if set(ready) <= set(health.routed_groups):
        return ServicePart(Condition.READY)
    since = snapshot.unrouted_since.get(node, snapshot.now)
    is_late = snapshot.now - since >= ROUTER_START_S
    return ServicePart(Condition.UNHEALTHY, since) if is_late else ServicePart(Condition.STARTING)


def find_unrouted_replicas(
    router: ServicePart, health: NodeHealth | None, groups: Mapping[str, ServicePart], layout: RouterLayout
) -> dict[str, ServicePart]:
    """Return the ready groups that the router lacks while it serves with others.

    They get its condition, unless they fail its probes. That is the first sign of a lost node.
    """
    if health is None or router.condition not in (Condition.STARTING, Condition.UNHEALTHY):
        return {}
    routed = health.routed_groups or ()
    working = {name for name in layout.groups if name in routed and groups[name].condition in WORKING}
    if not layout.can_answer_with(working):
        return {}
    ready = (name for name in layout.groups if groups[name].condition is Condition.READY)
    conditions = dict.fromkeys(health.unreachable_replicas, Condition.UNREACHABLE)
    unrouted = (name for name in ready if name not in routed)
    return {
        name: ServicePart(conditions.get(name, router.condition), router.since, NOT_IN_ROUTER) for name in unrouted
    }


def list_unrouted_nodes(snapshot: Snapshot) -> list[str]:
    """Those whose router lacks a ready group although enough are ready. Until then, it may wait with its start."""
    layout = snapshot.router_layout
    present = routers.list_present_routers(snapshot).items()
    lacking = {node: set(layout.groups) - set(found.health.routed_groups or ()) for node, found in present}
    if not any(lacking.values()):
        return []
    ready = {name for name in layout.groups if _is_ready_for_requests(name, snapshot)}
    runs = {node for node, found in present if routers.should_run(found)}
    return [node for node in lacking if node in runs and ready & lacking[node] and layout.can_answer_with(ready)]


def _is_ready_for_requests(group: str, snapshot: Snapshot) -> bool:
    reports = snapshot.cluster.phase_reports(group)
    nodes = snapshot.group_layouts[group].nodes
    if record := operator_requests.get_group_record(group, snapshot):
        if record.recovery.is_active:
            return False
        nodes = record.recovery.list_remaining_nodes(nodes)
    is_ready = all(node in reports and reports[node].phase is Phase.READY for node in nodes)
    return is_ready and _find_requested_stop(group, nodes, snapshot) is None and not find_fault(group, snapshot)


def find_routing_problem(
    node: str, router: ServicePart, unrouted_replicas: Sequence[str], snapshot: Snapshot, problems: Sequence[Problem]
) -> Problem | None:
    """Return a problem for a router that does not work, unless another one explains that."""
    is_explained = any(p.cause.component == ROUTER and p.cause.node in ("", node) for p in problems)
    if router.condition is not Condition.UNHEALTHY or is_explained:
        return None
    target = ", ".join(unrouted_replicas) or "the ready ranks"
    cause = Cause(Reason.NOT_ROUTED, f"passes no requests to {target}", "", ROUTER, node)
    return Problem(cause, snapshot.to_node_time(router.since or snapshot.now))


def list_required_groups(groups: Mapping[str, ServicePart], layout: RouterLayout) -> tuple[str, ...]:
    """Return the groups behind the router that requests depend on now: of each pool the working ones, or else all."""
    required: list[str] = []
    for pool in layout.pools:
        working = ([name for name in pool if groups[name].condition is condition] for condition in WORKING)
        required += next(filter(None, working), pool)
    return tuple(required)


def evaluate_service(parts: Mapping[str, ServicePart], snapshot: Snapshot) -> ServiceSummary:
    """`parts`: the serving groups and the router. Without a router, every group is required."""
    layout = snapshot.router_layout
    required = (*list_required_groups(parts, layout), ROUTER) if layout.nodes else tuple(parts)
    for state, conditions in _STATES.items():
        if found := {name: parts[name] for name in required if parts[name].condition in conditions}:
            is_outage = state in (ServiceState.NOT_SERVING, ServiceState.STOPPED)
            times = (_find_last_loss(name, parts, layout) if is_outage else parts[name].since for name in found)
            return ServiceSummary(state, found, _find_earliest(times))
    unready = {name: part for name, part in parts.items() if part.condition is not Condition.READY or part.detail}
    since = _find_earliest(part.since for part in unready.values())
    return ServiceSummary(ServiceState.REDUCED if unready else ServiceState.SERVING, unready, since)


def _find_last_loss(name: str, parts: Mapping[str, ServicePart], layout: RouterLayout) -> float | None:
    """Requests were served until the last replica of this group, or the last router, was lost."""
    is_router = name == ROUTER
    names = [other for other in parts if other.partition(" on ")[0] == ROUTER] if is_router else layout.get_pool(name)
    times = [since for other in names if (since := parts[other].since) is not None]
    return max(times) if len(times) == len(names) else None


def _find_earliest(times: Iterable[float | None]) -> float | None:
    return min((time for time in times if time is not None), default=None)
