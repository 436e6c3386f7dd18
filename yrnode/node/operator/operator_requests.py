"""Operators' requests to this node: the answer to a request, and how it changes the desired state.

Example: `yrnode restart worker`, on a node whose ranks restart with their worker.

    resolve_request     rejects unknown targets (`policy/operator/`, like the next one)
    validate_request    returns the impact: worker, rank/serve/0, rank/serve/1
    describe_impact     the answer to the request: also the affected groups and nodes, and how long it will take
    apply_request       sets the worker's restart request, which the reconcile loop carries out
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from yrnode.explain.status import worker_impact
from yrnode.explain.status.operation_progress import estimate_start_time
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorCommand, OperatorRequest, RestartRequest, is_later
from yrnode.model.identity import Requester
from yrnode.model.layout import CACHE_GROUP, ROUTER
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.limits import END
from yrnode.model.message import Message
from yrnode.model.revision import RolloutRequest
from yrnode.model.terms import name_operation
from yrnode.model.timeouts import ACCEPT_TIMEOUT_S
from yrnode.node import background
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import find_requested_rollouts, get_group_record, is_stopped
from yrnode.policy.components import routers
from yrnode.policy.components.component import should_run
from yrnode.policy.components.successors import restarts_by_successor
from yrnode.policy.operator import impact as impacts
from yrnode.policy.operator.obstacles import list_obstacles
from yrnode.policy.operator.verbs import (
    DRILL,
    RESTART,
    RESUME,
    START,
    STOP,
    ResolvedRequest,
    list_paused_targets,
    resolve_request,
)
from yrnode.policy.revisions.start_request import list_revision_notes

if TYPE_CHECKING:
    from yrnode.interface.control import ImpactJson

ACCEPT_POLL_S = 0.05
_HEALED_STATES = (ComponentState.UNHEALTHY, ComponentState.STOPPED, ComponentState.BACKOFF)


def create_causes(node_state: NodeState, verb: str, requester: Requester, reason: str) -> tuple[Cause, Cause]:
    """Return the cause of a request's effects, and that of its own event.

    The first is like "stop requested by root on a: kernel update". Only the second has the requester's full identity.
    """
    suffix = Message(": {}", "：{}", reason) if reason else ""
    short = Message(
        "{0} requested by {1} on {2}{3}",
        "{1} 在 {2} 上请求{0}{3}",
        name_operation(verb),
        requester.user,
        node_state.node_name,
        suffix,
    )
    full = Message("by {}{}", "由 {} 执行{}", requester.identity, suffix)
    return Cause(Reason.OPERATOR, node_state.redact(short)), Cause(Reason.OPERATOR, node_state.redact(full))


def describe_impact(request: ResolvedRequest, impact: impacts.Impact, accepted: bool) -> ImpactJson:
    verb = request.verb
    facts = request.facts
    layouts = facts.group_layouts
    components = facts.components.values()
    groups, nodes = impacts.find_scope(request, impact)
    started = {*groups, *(facts.components[name].spec.rollout_target for name in impact.components)}
    others = [c for c in components if c.name not in impact.components]
    unhealthy = [c for c in components if should_run(c, facts) and c.state in _HEALED_STATES]
    other_routers = routers.list_other_serving_routers(facts.node_name, facts)
    cache_users: list[str] = []
    cache_notes: list[str] = []
    if workers := _list_stopping_workers(request, impact):
        with background.continue_after_error("impact on the cache"):
            cache_users = worker_impact.list_affected_groups(groups, facts)
            cache_notes = worker_impact.describe_worker_stop(cache_users, workers, facts)
    typical_s = None
    if verb.starts:
        with background.continue_after_error("estimate of a start"):
            typical_s = estimate_start_time(impact.components, groups, facts)
    return {
        "request": verb.name,
        "target": request.target,
        "components": list(impact.components),
        "untouched": [c.name for c in others if c.spec.group not in impact.coupled_groups],
        "cache_users": [c.name for c in others if c.spec.group in cache_users],
        "cache_notes": cache_notes,
        "coupled_groups": list(impact.coupled_groups),
        "applies_without_components": impacts.applies_without_components(request),
        "groups": groups,
        "nodes": nodes,
        "ranks": sum(layouts[name].rank_count for name in groups if name in layouts),
        "typical_s": typical_s,
        "unhealthy_components": [f"{c.name} ({c.state.value})" for c in unhealthy] if verb is RESUME else [],
        "paused": list_paused_targets(facts),
        "revision_notes": list_revision_notes(verb.name, started, facts) if verb in (START, RESTART) else [],
        "obstacles": list_obstacles(request),
        "router_hands_over": ROUTER in impact.components and bool(other_routers),
        "postponed": not (facts.etcd_available and facts.cluster_synced) and bool(groups),
        "accepted": accepted,
    }


def list_successors(request: ResolvedRequest) -> list[str]:
    """Return the components that the request replaces without a stop."""
    facts = request.facts
    components = (facts.components[name] for name in request.singles if request.verb is RESTART)
    return [c.name for c in components if should_run(c, facts) and restarts_by_successor(c, facts)]


def _list_stopping_workers(request: ResolvedRequest, impact: impacts.Impact) -> tuple[str, ...]:
    """Return the nodes whose cache workers the request interrupts."""
    facts = request.facts
    cache = facts.group_layouts.get(CACHE_GROUP)
    if cache is None or request.verb not in (STOP, RESTART, DRILL):
        return ()
    if CACHE_GROUP in impact.groups:
        return cache.nodes
    has_worker = any(facts.components[name].tier is Tier.CACHE for name in impact.components)
    return (facts.node_name,) if has_worker else ()


def apply_request(
    node_state: NodeState,
    verb_name: str,
    target: str,
    cause: Cause,
    drain_s: float = 0.0,
    command: OperatorCommand | None = None,
) -> None:
    """Change the desired state as requested. `drain_s`: how long a stop or restart waits for unfinished requests."""
    request = resolve_request(verb_name, target, node_state.create_snapshot(0.0))
    verb = request.verb
    for name in request.pause_targets:
        record_request(node_state, name, cause, paused=verb.pauses)
    if request.is_node and verb is START:
        record_request(node_state, target, cause, run=True)
    elif verb.starts:
        _start_groups(node_state, request, cause, drain_s)
    elif verb.stops:
        _stop_groups(node_state, request, cause, drain_s, command)
    for name in request.singles:
        component = node_state.components[name]
        if not verb.starts:
            node_state.request_stop(name, cause)
        elif verb.stops or not component.should_run or component.state is ComponentState.FAILED:
            node_state.request_restart(name, cause, drain_s)


def _stop_groups(
    node_state: NodeState, request: ResolvedRequest, cause: Cause, drain_s: float, command: OperatorCommand | None
) -> None:
    """Record the requests that stop the targets. One that is drained keeps running, until `Draining` stops it."""
    drained = impacts.list_groups_to_drain(request) if drain_s else []
    targets = [node_state.node_name] if request.is_local else request.groups
    if request.is_node:
        targets = [request.target]
        # Only its own daemon can end the drain of a node.
        drained = [request.target] if drained and request.target not in node_state.absent_nodes else []
    command = replace(command, id=secrets.token_hex(4)) if command else None
    for name in targets:
        waits = name in drained and not is_stopped(name, request.facts)
        record_request(node_state, name, cause, run=waits, drain_s=drain_s if waits else 0.0, command=command)


def _start_groups(node_state: NodeState, request: ResolvedRequest, cause: Cause, drain_s: float) -> None:
    """Record the requests that start or restart the groups."""
    drained = impacts.list_groups_to_drain(request) if drain_s else []
    rollouts = impacts.list_start_rollouts(request)
    restarted = [name for name in request.groups if impacts.begins_generation(name, request) and name not in rollouts]
    for name, rollout in rollouts.items():
        record_request(node_state, name, cause, run=True, rollout=rollout)
    for name in (*request.groups, *request.list_started_nodes()):
        earlier = node_state.operator_requests.get(name)
        if earlier is not None and earlier.stops_target:
            record_request(node_state, name, cause, run=True)
    for name in dict.fromkeys([*restarted, *drained]):
        _restart_group(node_state, name, cause, drain_s if name in drained else 0.0)


def _restart_group(node_state: NodeState, name: str, cause: Cause, drain_s: float) -> None:
    """Request the restart of a group.

    The request is published if other nodes take part: the router's node in a drain, or the group's own nodes.
    """
    if name in node_state.groups and node_state.groups[name].members and not drain_s:
        node_state.request_group_restart(name, cause)
    elif record := get_group_record(name, node_state.create_snapshot(0.0)):
        coupled = impacts.list_coupled_groups(name, node_state.create_snapshot(0.0))
        restart = RestartRequest(record.generation, drain_s, coupled, node_state.node_name, cause.message)
        record_request(node_state, name, cause, restart=restart)


def record_request(
    node_state: NodeState,
    target: str,
    cause: Cause,
    *,
    run: bool | None = None,
    paused: bool | None = None,
    drain_s: float = 0.0,
    restart: RestartRequest | None = None,
    rollout: RolloutRequest | None = None,
    command: OperatorCommand | None = None,
) -> None:
    """Replace the previous request for the target by one with the next number. Every request ends the drain of a
    node. A start or stop also ends that of a group, and a pending restart or rollout."""
    own = node_state.operator_requests
    stored = node_state.cluster.operator_requests
    previous = own.get(target) or stored.get(target) or OperatorRequest(0)
    keeps_rollout = run is None and (
        restart is None or target in find_requested_rollouts(node_state.create_snapshot(0.0))
    )
    if run is None and target in node_state.group_layouts:
        drain_s = drain_s or previous.drain_s
    seq = (previous.seq + 1) % END
    request = OperatorRequest(
        seq,
        previous.should_run if run is None else run,
        previous.paused if paused is None else paused,
        drain_s,
        node_state.node_name,
        cause.message,
        time.time(),
        restart=restart or (previous.restart if run is None else None),
        rollout=rollout or (previous.rollout if keeps_rollout else None),
        command=replace(command, seq=seq) if command else None,
    )
    if request.is_deploy_stop and previous.stops_target and not previous.is_deploy_stop:
        # It remains the operator's stop, which never expires.
        command = replace(previous.own_command, seq=seq) if previous.own_command else None
        request = replace(request, reason=previous.reason, command=command)
    node_state.accept_request(target, request)


def list_stop_requests(node_state: NodeState) -> dict[str, Cause]:
    """Return the single components that an operator has stopped.

    Those that a drill or a shutdown stops are not included.
    """
    return {
        component.name: component.stop_request
        for component in node_state.components.values()
        if component.spec.group is None
        and not component.should_run
        and component.stop_request is not None
        and component.stop_request.reason is Reason.OPERATOR
        and not impacts.is_stopped_by_drill(component, node_state)
    }


async def wait_until_accepted(node_state: NodeState, targets: Sequence[str]) -> list[str]:
    """Wait until all registered nodes have accepted the requests for the targets. Return those that have not, and
    absent nodes."""
    seqs = {target: node_state.operator_requests[target].seq for target in targets}
    deadline = time.monotonic() + ACCEPT_TIMEOUT_S
    while True:
        registered = node_state.cluster.nodes
        unconfirmed = [
            node
            for node in node_state.cluster_nodes
            if node not in registered
            or any(is_later(seq, registered[node].accepted_requests.get(name, 0)) for name, seq in seqs.items())
        ]
        is_waiting = node_state.cluster_synced and any(node in registered for node in unconfirmed)
        if not is_waiting or time.monotonic() >= deadline:
            return unconfirmed
        await asyncio.sleep(ACCEPT_POLL_S)
