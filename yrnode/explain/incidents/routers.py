"""The condition of each router, and what the routers together mean for the headline. Any one of them is enough."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from yrnode.explain.incidents.lost_machines import attribute_to_loss
from yrnode.explain.incidents.parts import (
    WORKING,
    Condition,
    HeadlinePart,
    create_shutdown_part,
    create_unknown_part,
    find_requested_stop,
    is_ready_for_requests,
)
from yrnode.explain.incidents.problems import find_service_failure
from yrnode.explain.incidents.unreachable_ranks import explain_unreachable_groups
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Connection
from yrnode.model.incident import Affected, IncidentSummary, NodeHealth, Problem
from yrnode.model.layout import KEEPALIVED, RELAY, ROUTER, RouterLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message, place_on_node
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import join_names
from yrnode.policy.cluster.node_faults import is_about_router
from yrnode.policy.components import routers
from yrnode.policy.published_health import has_router_started

ROUTER_START_S = 20.0
"""A router starts and receives its backends within this time."""
_RANKS = {
    Condition.READY: 0,
    Condition.UNKNOWN: 1,
    Condition.STARTING: 2,
    Condition.DRAINING: 4,
    Condition.STOPPED: 4,
}
"""The router with the lowest one stands for all. A stop on purpose must not hide the failure of another."""
_FAILURE_RANK = 3
_NOT_IN_ROUTER = Message("not in the router", "尚未加入路由")


@dataclass(frozen=True)
class Routers:
    """The conditions of all routers.

    `parts`: for the headline. `unrouted`: the ready replicas that the clients' router lacks. `problems`: those that
    no node reports.
    """

    by_node: Mapping[str, HeadlinePart]
    parts: Mapping[str, HeadlinePart]
    unrouted: Mapping[str, HeadlinePart]
    problems: Sequence[Problem]


def evaluate_routers(
    snapshot: Snapshot,
    health: Mapping[str, NodeHealth],
    groups: Mapping[str, HeadlinePart],
    incidents: Sequence[IncidentSummary],
    problems: Sequence[Problem],
) -> Routers:
    by_node = {}
    unrouted = {}
    found: list[Problem] = []
    own_incidents = {
        a.node: summary
        for summary in incidents
        for a in summary.affected
        if a.node and a.name in (ROUTER, RELAY) and summary.incident.interrupts
    }
    for node in snapshot.router_layout.nodes:
        part = _evaluate_router(node, snapshot, health.get(node), groups, own_incidents.get(node))
        unrouted[node] = _find_unrouted_replicas(part, health.get(node), groups, snapshot.router_layout)
        if not _list_router_problems(health.get(node)):
            found += filter(None, [_find_routing_problem(node, part, unrouted[node], snapshot, problems)])
        if unrouted[node] or part.condition is Condition.READY:
            part = _evaluate_keepalived(health[node])
        by_node[node] = attribute_to_loss(part, Affected(ROUTER, node), snapshot) if snapshot.lost_machines else part
    if not by_node:
        return Routers({}, {}, {}, ())
    best = min(by_node, key=lambda node: (_RANKS.get(by_node[node].condition, _FAILURE_RANK), len(unrouted[node])))
    # The best router decides whether the cluster serves. The others can only make it reduced.
    others = {place_on_node(ROUTER, node): part for node, part in by_node.items() if part is not by_node[best]}
    serving = {node: unrouted[node] for node, part in by_node.items() if part.condition is Condition.READY}
    lacking = _select_lacking_replicas(serving, unrouted[best], snapshot)
    if by_node[best].condition is Condition.STARTING and (
        awaited := _list_awaited(best, health.get(best), groups, snapshot)
    ):
        return Routers(by_node, {ROUTER: HeadlinePart(Condition.READY), **others}, awaited, found)
    return Routers(by_node, {ROUTER: by_node[best], **others}, lacking, found)


def _list_awaited(
    node: str, health: NodeHealth | None, groups: Mapping[str, HeadlinePart], snapshot: Snapshot
) -> dict[str, HeadlinePart]:
    """Return the ready groups that a running router has yet to add. The headline names them instead of the router."""
    # Another node's router that has no group may itself be starting.
    if health is None or not (health.routed_groups or (node == snapshot.node_name and has_router_started(snapshot))):
        return {}
    lacking = (name for name in snapshot.router_layout.groups if name not in (health.routed_groups or ()))
    ready = (name for name in lacking if groups[name].condition is Condition.READY)
    return dict.fromkeys(ready, HeadlinePart(Condition.STARTING, None, _NOT_IN_ROUTER))


def _select_lacking_replicas(
    by_node: Mapping[str, Mapping[str, HeadlinePart]], of_best: Mapping[str, HeadlinePart], snapshot: Snapshot
) -> Mapping[str, HeadlinePart]:
    """Return the replicas that clients lack. Without a virtual IP, every router has clients.

    Routers add a new replica at slightly different times, so the best one counts unless a replica is overdue.
    """

    def count_overdue(parts: Mapping[str, HeadlinePart]) -> int:
        return sum(part.condition is not Condition.STARTING for part in parts.values())

    has_address = bool(snapshot.router_layout.address)
    used = (parts for node, parts in by_node.items() if not has_address or holds_address(node, snapshot))
    worst = max(used, key=count_overdue, default=of_best)
    return worst if count_overdue(worst) or count_overdue(of_best) else of_best


def _evaluate_router(
    node: str,
    snapshot: Snapshot,
    health: NodeHealth | None,
    groups: Mapping[str, HeadlinePart],
    incident: IncidentSummary | None,
) -> HeadlinePart:
    """Return the condition of one node's router.

    `health`: of the router's node. A router counts as ready if it passes requests to the groups that are.
    """
    layout = snapshot.router_layout
    if health is None or health.routed_groups is None:
        return _evaluate_unreported_router(node, snapshot, health, groups)
    reported = health.revisions.components.get(ROUTER)
    if reported and not reported.should_run and (stop := find_requested_stop(node, (), snapshot)):
        return stop
    failure = find_service_failure(health.problems)
    if failure is not None and set(layout.groups) <= set(failure.blocks):
        return HeadlinePart(Condition.UNANSWERED, snapshot.to_monotonic(failure.since))
    if incident is not None and not (failure and health.routed_groups):
        return HeadlinePart(Condition.RESTARTING, snapshot.now - incident.duration_s)
    own_problems = _list_router_problems(health)
    if own_problems and not health.routed_groups:
        return _evaluate_problem(own_problems[0], snapshot)
    ready = [name for name in layout.groups if groups[name].condition is Condition.READY]
    if set(ready) <= set(health.routed_groups):
        return HeadlinePart(Condition.READY)
    if health.shutting_down:
        return create_shutdown_part(node)
    since = snapshot.unrouted_since.get(node, snapshot.now)
    is_late = snapshot.now - since >= ROUTER_START_S
    return HeadlinePart(Condition.UNHEALTHY, since) if is_late else HeadlinePart(Condition.STARTING)


def _list_router_problems(health: NodeHealth | None) -> list[Problem]:
    """Return those that explain why the router does not work. A router that works may have problems too."""
    if health is None or not health.faults.is_router_impaired:
        return []
    return list(filter(is_about_router, health.problems))


def _evaluate_unreported_router(
    node: str, snapshot: Snapshot, health: NodeHealth | None, groups: Mapping[str, HeadlinePart]
) -> HeadlinePart:
    layout = snapshot.router_layout
    connection = snapshot.router_connections.get(node)
    unknown = create_unknown_part(node, snapshot)
    # Without an answer from etcd either, this node may be the one that is cut off.
    is_lost = connection is Connection.REFUSED or (connection is Connection.NO_ANSWER and snapshot.cluster_synced)
    is_needed = not _is_first_start(snapshot) and layout.can_answer_with(
        [name for name in layout.groups if groups[name].condition not in (Condition.STARTING, Condition.STOPPED)]
    )
    # The router may have outlived etcd for a long time.
    lost_at = unknown.since if snapshot.cluster_synced else None
    return HeadlinePart(Condition.UNREACHABLE, lost_at) if is_lost and is_needed and not health else unknown


def _evaluate_problem(problem: Problem, snapshot: Snapshot) -> HeadlinePart:
    """Return the condition of a router that has this problem, and passes no requests."""
    since = snapshot.to_monotonic(problem.since)
    if problem.cause.reason is Reason.OPERATOR:
        return HeadlinePart(Condition.STOPPED, since, problem.cause.detail)
    if _is_first_start(snapshot) and problem.cause.reason is Reason.REVISION_BLOCKED:
        return HeadlinePart(Condition.STARTING)
    return HeadlinePart(Condition.UNHEALTHY, since)


def _is_first_start(snapshot: Snapshot) -> bool:
    """Whether the cluster has no revision yet, without which no router starts."""
    return snapshot.revisions.is_provisional and snapshot.cluster.current_revision is None


def _find_unrouted_replicas(
    router: HeadlinePart, health: NodeHealth | None, groups: Mapping[str, HeadlinePart], layout: RouterLayout
) -> dict[str, HeadlinePart]:
    """Return the ready groups that the router lacks or cannot reach, while it serves with others.

    They get its condition, unless they fail its probes. That is the first sign of a lost node.
    """
    if health is None or router.condition not in (Condition.READY, Condition.STARTING, Condition.UNHEALTHY):
        return {}
    routed = set(health.routed_groups or ())
    reached = routed - set(health.unreachable_replicas)
    working = {name for name in layout.groups if name in routed and groups[name].condition in WORKING}
    if not layout.can_answer_with(working):
        return {}
    ready = (name for name in layout.groups if groups[name].condition is Condition.READY)
    conditions = dict.fromkeys(health.unreachable_replicas, Condition.UNREACHABLE)
    reaches_enough = layout.can_answer_with(working & reached)
    parts = {}
    for name in (name for name in ready if name not in reached):
        if name in routed and not reaches_enough:
            # Open connections may still work, so only the router's test request can show an outage.
            parts[name] = HeadlinePart(
                Condition.READY, None, Message("but unreachable from the router", "但路由无法访问"), is_unrouted=True
            )
            continue
        detail = Message("from the router", "从路由访问") if name in routed else _NOT_IN_ROUTER
        parts[name] = HeadlinePart(conditions.get(name, router.condition), router.since, detail, is_unrouted=True)
    return parts


def list_unrouted_nodes(snapshot: Snapshot) -> list[str]:
    """Return the nodes whose router lacks a ready group although enough are ready.

    Until then, it may wait with its start.
    """
    layout = snapshot.router_layout
    present = routers.list_present_routers(snapshot).items()
    lacking = {node: _list_lacking_groups(found.health, snapshot) for node, found in present}
    if not any(lacking.values()):
        return []
    ready = {name for name in layout.groups if is_ready_for_requests(name, snapshot)}
    runs = {node for node, found in present if routers.should_run(found)}
    return [node for node in lacking if node in runs and ready & lacking[node] and layout.can_answer_with(ready)]


def _list_lacking_groups(health: NodeHealth, snapshot: Snapshot) -> set[str]:
    """Return the groups that a node's router needs and does not have.

    During a rollout the routers differ, and each needs only the groups of its own revision.
    """
    reported = health.revisions.components.get(ROUTER)
    own = snapshot.revisions.get_router_layout(reported.rollout.revision) if reported else None
    return set((own or snapshot.router_layout).groups) - set(health.routed_groups or ())


def _find_routing_problem(
    node: str,
    router: HeadlinePart,
    unrouted: Mapping[str, HeadlinePart],
    snapshot: Snapshot,
    problems: Sequence[Problem],
) -> Problem | None:
    """Return a problem for a router that does not work, unless another one explains that."""
    own = [problem for problem in problems if problem.cause.node in ("", node)]
    is_requested = any(is_about_router(problem) and not problem.cause.node for problem in own)
    is_explained = is_requested or any(problem.cause.reason is Reason.ROUTER_BUSY for problem in own)
    if router.condition is not Condition.UNHEALTHY or is_explained:
        return None
    since = snapshot.to_node_time(router.since or snapshot.now)
    reachable = [name for name, part in unrouted.items() if part.condition is Condition.UNHEALTHY]
    if not reachable and any(problem.cause.reason is Reason.RANK_UNREACHABLE for problem in own):
        return None
    if unrouted and not reachable:
        # A node publishes a limited number of problems, but always the names of these groups.
        return Problem(explain_unreachable_groups(list(unrouted), node=node), since)
    target = join_names(reachable) or Message("the ready ranks", "就绪的 rank")
    error = snapshot.router.error if snapshot.router and node == snapshot.node_name else ""
    cause = Cause(
        Reason.NOT_ROUTED, Message("passes no requests to {}", "未向 {} 转发请求", target), error, ROUTER, node
    )
    return Problem(cause, since)


def holds_address(node: str, snapshot: Snapshot) -> bool:
    if node == snapshot.node_name:
        return snapshot.holds_router_address
    found = snapshot.cluster.nodes.get(node)
    return snapshot.cluster_synced and found is not None and found.health.holds_router_address


def _evaluate_keepalived(health: NodeHealth) -> HeadlinePart:
    """Return the condition of a serving router by its keepalived.

    Without that, the clients of `router.address` do not reach it.
    """
    reported = health.revisions.components.get(KEEPALIVED)
    if reported is not None and not reported.should_run:
        return HeadlinePart(Condition.STOPPED, None, Message("{} is stopped", "{} 已停止", KEEPALIVED))
    if reported is not None and reported.state in (ComponentState.BACKOFF, ComponentState.FAILED):
        return HeadlinePart(Condition.UNREACHABLE, None, Message("{} does not run", "{} 未运行", KEEPALIVED))
    return HeadlinePart(Condition.READY)
