"""Determine from the headline what the requests of users experience now, since when, and why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from yrnode.explain.incidents.additions import is_being_added
from yrnode.explain.incidents.culprit import describe_culprits
from yrnode.explain.incidents.headline import Headline, ServingState, describe_parts
from yrnode.explain.incidents.overview import Overview
from yrnode.explain.incidents.parts import WORKING, Condition, HeadlinePart
from yrnode.explain.incidents.present_roles import collect_roles
from yrnode.explain.status.single_points import RiskEffect, find_single_points
from yrnode.model.availability import AGREED, SUSPECTED, WITNESSED, IntervalCause, ServingLevel
from yrnode.model.cause import Reason
from yrnode.model.check_result import CheckStatus
from yrnode.model.facts import Connection
from yrnode.model.incident import Incident, Problem
from yrnode.model.layout import ETCD_COMPONENT, RELAY, ROUTER
from yrnode.model.message import Message, place_on_node
from yrnode.model.redaction import shorten_text
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.policy.components.routers import find_node_stop
from yrnode.policy.routing.escalation import COMPLETION_CHECK
from yrnode.policy.routing.route import find_route

MAX_CAUSE_LENGTH = 200
MAX_AFFECTED = 8
CUT_OFF = IntervalCause(
    "cut-off", Message("no other node answers; this one may be cut off", "其他节点均无响应，本节点可能已断网")
)
Parts = Mapping[str, HeadlinePart]


@dataclass(frozen=True)
class Observation:
    """The level of service that this node sees now, and its cause.

    `began_at`: the last sign of life, if that was earlier. `may_follow`: the stop or fault before it explains it, as
    that of a start does.
    """

    level: ServingLevel
    evidence: int = 0
    began_at: float | None = None
    is_planned: bool = False
    cause: IntervalCause | None = None
    may_follow: bool = False


def observe_serving(overview: Overview, snapshot: Snapshot) -> Observation:
    headline = overview.headline
    if headline.state is ServingState.UNKNOWN:
        return _name_loss(_observe_router(overview, snapshot) or _create_unknown(headline), snapshot)
    evidence = AGREED if snapshot.cluster_synced else WITNESSED
    if headline.state in (ServingState.SERVING, ServingState.REDUCED):
        # A group whose daemon does not report keeps serving.
        parts = {
            n: part for n, part in headline.parts.items() if part.condition is not Condition.UNKNOWN or part.loss
        }
        if not parts:
            return Observation(ServingLevel.SERVING, evidence)
        return _explain_parts(ServingLevel.REDUCED, evidence, parts, overview, snapshot)
    outage = _explain_parts(
        ServingLevel.NOT_SERVING, AGREED, _list_missing_parts(overview, snapshot), overview, snapshot
    )
    return _weigh_outage(outage, snapshot)


def _name_loss(observation: Observation, snapshot: Snapshot) -> Observation:
    """Attribute an observation to the loss of a machine, if what does not respond was on one."""
    if observation.cause is None or observation.level is ServingLevel.UNKNOWN:
        return observation
    missing = observation.cause.affected
    losses = sorted(snapshot.lost_machines.values(), key=lambda loss: snapshot.to_monotonic(loss.incident.began_at))
    lost_roles = [(role.name, loss.incident) for loss in losses for role in loss.affected if role.name in missing]
    if not lost_roles:
        return observation
    is_outage = observation.level is ServingLevel.NOT_SERVING
    # Requests are served until the last replica or router fails.
    _, incident = lost_roles[-1 if is_outage else 0]
    has_failed_otherwise = is_outage and not set(missing) <= {name for name, _ in lost_roles}
    began_at = observation.began_at if has_failed_otherwise else snapshot.to_monotonic(incident.began_at)
    return replace(observation, began_at=began_at, cause=_create_cause(incident, missing), may_follow=False)


def _create_cause(incident: Incident, affected: tuple[str, ...]) -> IntervalCause:
    first = incident.culprits[0]
    text = shorten_text(describe_culprits(incident), MAX_CAUSE_LENGTH)
    return IntervalCause(
        first.reason.value, text, affected, first.node, first.component, incident.name, incident.in_flight
    )


def _create_unknown(headline: Headline) -> Observation:
    text = next((part.detail for part in headline.parts.values()), "")
    return Observation(ServingLevel.UNKNOWN, cause=IntervalCause("no-report", shorten_text(text, MAX_CAUSE_LENGTH)))


def _observe_router(overview: Overview, snapshot: Snapshot) -> Observation | None:
    """Derive the level of service from the probes and the test of a router's node, while reports are missing."""
    if (lost_at := snapshot.routers_lost_at) is not None:
        cause = IntervalCause(
            Reason.NODE_LOST.value, Message("neither a router nor etcd responds", "路由和 etcd 均无响应"), (ROUTER,)
        )
        return Observation(ServingLevel.NOT_SERVING, SUSPECTED, lost_at, cause=cause, may_follow=True)
    layout = snapshot.router_layout
    failed = {failure.group for failure in snapshot.replica_failures if failure.has_answered}
    failed |= {name for name in layout.groups if overview.groups[name].condition not in WORKING}
    silent = next(filter(failed.issuperset, layout.replica_sets), ())
    if silent and (_is_needed(snapshot) or _is_in_contact(snapshot)):
        cause = IntervalCause(
            Reason.NOT_ANSWERING.value, Message("no replica responds", "所有副本均无响应"), silent[:MAX_AFFECTED]
        )
        return Observation(ServingLevel.NOT_SERVING, SUSPECTED, cause=cause)
    route = find_route(snapshot)
    if route is None or snapshot.components[ROUTER].get_result(COMPLETION_CHECK).status is not CheckStatus.OK:
        return None
    working = [name for name in route.groups if name not in failed]
    if not layout.can_serve_with(working):
        return None
    if missing := tuple(name for name in layout.groups if name not in working):
        cause = IntervalCause(
            Reason.NOT_ROUTED.value,
            Message("a replica is not in the router", "有副本未加入路由"),
            missing[:MAX_AFFECTED],
        )
        for node in [f.node for f in snapshot.replica_failures if f.connection is Connection.NO_ANSWER][:1]:
            cause = IntervalCause(
                Reason.NODE_LOST.value,
                Message("node {} does not respond", "节点 {} 无响应", node),
                cause.affected,
                node,
            )
        return Observation(ServingLevel.REDUCED, WITNESSED, cause=cause, may_follow=True)
    return Observation(ServingLevel.SERVING, WITNESSED)


def _list_missing_parts(overview: Overview, snapshot: Snapshot) -> Parts:
    """Return the parts of the headline, and the groups of each pool that has no working replica.

    The headline names only those with the worst condition, but a stopped replica is missing too.
    """
    groups = overview.groups
    pools = (pool for pool in snapshot.router_layout.pools if all(groups[n].condition not in WORKING for n in pool))
    missing = {name: groups[name] for pool in pools for name in pool}
    if not missing:
        return overview.headline.parts
    # A router without backends fails its checks, which is no fault of its own.
    named = overview.headline.parts.items()
    return missing | {name: part for name, part in named if part.condition is not Condition.UNHEALTHY}


def _weigh_outage(outage: Observation, snapshot: Snapshot) -> Observation:
    """Decide how far an observed outage can be believed.

    To a node that is cut off, all others seem to have failed. They may serve without it.
    """
    if not snapshot.cluster_synced:
        is_credible = _is_needed(snapshot) or _is_in_contact(snapshot)
        return (
            replace(outage, evidence=SUSPECTED) if is_credible else Observation(ServingLevel.UNKNOWN, cause=CUT_OFF)
        )
    is_only_member = snapshot.names.component_nodes.get(ETCD_COMPONENT) == (snapshot.node_name,)
    if not is_only_member or outage.is_planned or _is_needed(snapshot):
        return outage
    silent = [a for a in snapshot.absent_nodes.values() if a.connection in (Connection.NO_ANSWER, Connection.UNKNOWN)]
    if len(silent) == len(snapshot.other_nodes):
        return Observation(ServingLevel.UNKNOWN, cause=CUT_OFF)
    # The leases of the others may be about to expire too.
    is_early = any(snapshot.now - absence.since < LEASE_TTL_S for absence in silent)
    return Observation(ServingLevel.UNKNOWN) if is_early else outage


def _is_in_contact(snapshot: Snapshot) -> bool:
    """Whether another machine responds to this node's probes.

    Without etcd, a node probes the routers of the others, and a router's node also the replicas.
    """
    connections = {*snapshot.router_connections.values()}
    connections |= {failure.connection for failure in snapshot.replica_failures if failure.node != snapshot.node_name}
    return not connections.isdisjoint((Connection.ACCEPTED, Connection.REFUSED))


def _is_needed(snapshot: Snapshot) -> bool:
    """Whether no request is served without this node."""
    points = find_single_points(collect_roles(snapshot))
    return not snapshot.other_nodes or any(
        p.effect is RiskEffect.OUTAGE and snapshot.node_name in p.nodes for p in points
    )


def _explain_parts(
    level: ServingLevel, evidence: int, parts: Parts, overview: Overview, snapshot: Snapshot
) -> Observation:
    affected_by = [(a, summary.incident) for summary in overview.incidents for a in summary.affected]
    incidents = {name: incident for a, incident in affected_by for name in (a.name, str(a))}
    incidents |= {name: part.loss for name, part in parts.items() if part.loss}
    faults = {name: part for name, part in parts.items() if _is_fault(name, part, name in incidents, snapshot)}
    beginnings = {name: _find_beginning(part) for name, part in parts.items()}
    if ROUTER in parts:
        # The routers serve until the last one fails.
        beginnings[ROUTER] = _find_latest([_find_beginning(part) for part in overview.routers.values()])
    began_at = _combine_beginnings(level, beginnings, snapshot)
    # The part that has decided the level is first.
    names = sorted(faults or parts, key=lambda name: beginnings[name] != began_at)
    affected = tuple(parts)[:MAX_AFFECTED]
    problems = (problem for problem in overview.problems if _concerns(problem, names[0], snapshot))
    text = describe_parts(Headline(overview.headline.state, faults or parts))
    if faults and (incident := incidents.get(names[0])):
        cause = _create_cause(incident, affected)
    elif faults and (problem := next(problems, None)) and problem.cause.culprit:
        first = problem.cause
        text = Message("{}; {}: {}", "{}；{}：{}", text, first.culprit, first.message)
        cause = IntervalCause(first.reason.value, "", affected, first.node, first.component)
    else:
        cause = IntervalCause(parts[names[0]].condition.value, "", affected)
    cause = replace(cause, text=cause.text or shorten_text(text, MAX_CAUSE_LENGTH))
    follows = (_may_follow(name, parts[name], snapshot) for name in names)
    return Observation(level, evidence, began_at, not faults, cause, all(follows) if faults else any(follows))


def _list_router_nodes(name: str, snapshot: Snapshot) -> list[str]:
    """Return the nodes of the routers that a part of the headline stands for. A group has none."""
    return [node for node in snapshot.router_layout.nodes if name in (ROUTER, place_on_node(ROUTER, node))]


def _concerns(problem: Problem, name: str, snapshot: Snapshot) -> bool:
    if nodes := _list_router_nodes(name, snapshot):
        return problem.cause.node in nodes and problem.cause.component in ("", ROUTER, RELAY)
    return name in (problem.interrupts, *problem.blocks)


def _is_fault(name: str, part: HeadlinePart, has_incident: bool, snapshot: Snapshot) -> bool:
    if part.condition in (Condition.STOPPED, Condition.DRAINING):
        return False
    if part.loss:
        return True
    if part.condition is Condition.STARTING:
        # A ready replica is not in the router.
        return part.is_unrouted and not is_being_added(name, part, snapshot)
    if part.condition is Condition.RESTARTING:
        return has_incident or not part.detail
    nodes = _list_router_nodes(name, snapshot)
    is_taken_out = bool(nodes) and all(find_node_stop(node, snapshot) for node in nodes)
    return not (part.condition is Condition.UNREACHABLE and is_taken_out)


def _may_follow(name: str, part: HeadlinePart, snapshot: Snapshot) -> bool:
    """Whether an earlier stop or fault may explain the part's condition.

    A router stops before its machine does, if that is shut down.
    """
    is_unexplained = part.condition is Condition.RESTARTING and part.since is None
    is_lost_router = part.condition is Condition.UNREACHABLE and bool(_list_router_nodes(name, snapshot))
    return not part.loss and (part.condition is Condition.STARTING or is_unexplained or is_lost_router)


def _find_beginning(part: HeadlinePart) -> float | None:
    """Return when a part's condition has really begun. A node is absent only when its lease has expired."""
    if part.since is not None and part.condition is Condition.UNREACHABLE and not part.loss:
        return part.since - LEASE_TTL_S
    return part.since


def _combine_beginnings(level: ServingLevel, times: Mapping[str, float | None], snapshot: Snapshot) -> float | None:
    """Return when the level of service has begun. Requests are served until the last replica fails."""
    get_pool = snapshot.router_layout.get_pool
    pools = {get_pool(name) if level is ServingLevel.NOT_SERVING else (name,) for name in times}
    found = [_find_latest([times[name] for name in pool if name in times]) for pool in pools]
    return min(filter(None, found), default=None)


def _find_latest(times: Sequence[float | None]) -> float | None:
    return None if None in times else max(filter(None, times), default=None)
