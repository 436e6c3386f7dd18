"""Give the roles of a node to a spare, on an operator's request. A node that runs is drained first."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from yrnode.config.error_messages import suggest_word
from yrnode.interface.doc import Doc
from yrnode.model.action import WriteReplacements
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.facts import Connection
from yrnode.model.group import Phase
from yrnode.model.identity import Requester
from yrnode.model.layout import ROUTER
from yrnode.model.limits import Delay, Name, Text
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.node.operator.operator_requests import create_causes, record_request
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import is_stopped
from yrnode.policy.components.routers import find_node_stop
from yrnode.policy.revisions.rollout_plan import may_serve
from yrnode.policy.spares import automatic, conditions

if TYPE_CHECKING:
    from yrnode.interface.spares import ReplacementPlanJson


@dataclass(frozen=True)
class ReplaceRequest:
    old: Annotated[Name, Doc("the node that loses its roles")]
    new: Annotated[Name, Doc("the spare; by default the first one that is available")] = ""
    drain_s: Annotated[Delay, Doc("the drain timeout, if the old node is running")] = 300.0
    force: Annotated[
        bool, Doc("replace even if the spare rejects the revision, or ranks run without their daemon")
    ] = False
    reason: Annotated[Text, Doc("the reason, which is recorded in the events")] = ""
    dry_run: Annotated[bool, Doc("only return the plan")] = False


def plan_replacement(request: ReplaceRequest, snapshot: Snapshot) -> ReplacementPlanJson:
    """Plan the replacement of a node.

    Raises UsageError for wrong names, and RequestRejected for what is not possible at present.
    """
    old = request.old
    _validate_names(request, snapshot)
    if obstacle := conditions.find_cluster_obstacle(snapshot) or conditions.find_node_obstacle(old, snapshot):
        raise RequestRejected(f"replace {old}: {obstacle}")
    absence = snapshot.absent_nodes.get(old)
    if absence is not None and absence.connection is Connection.ACCEPTED and not request.force:
        advice = "start yrnode there, so that it stops them (--force skips this check)"
        raise RequestRejected(f"replace {old}: its components still accept connections; {advice}")
    groups = conditions.list_groups(old, snapshot)
    is_present = old in snapshot.cluster.nodes
    interrupted = _list_interrupted_groups(old, groups, snapshot)
    serving = [name for name in snapshot.group_layouts if may_serve(name, snapshot)]
    remaining = [name for name in serving if name not in interrupted]
    router = snapshot.router_layout
    loses_service = router.can_serve_with(serving) and not router.can_serve_with(remaining)
    is_unrouted = any(name not in router.groups for name in interrupted)
    return {
        "old": old,
        "new": _choose_spare(request, snapshot),
        "components": conditions.list_components(old, snapshot),
        "groups": groups,
        "interrupted": interrupted,
        "has_outage": loses_service or is_unrouted or (is_present and router.nodes == (old,)),
        "moves_only_router": snapshot.names.component_nodes.get(ROUTER) == (old,),
        "is_present": is_present,
        "needs_drain": is_present and not _is_drained(old, groups, snapshot),
        "replaced": False,
    }


def _validate_names(request: ReplaceRequest, snapshot: Snapshot) -> None:
    old = request.old
    spares = snapshot.revisions.spares.machines
    advice = "add the machine under nodes and spares, run yrnode apply, and start yrnode on it"
    if old not in snapshot.cluster_nodes:
        raise UsageError(f"replace: there is no node {old}; {suggest_word(old, snapshot.cluster_nodes)}")
    if old not in automatic.list_active_nodes(snapshot):
        last = [step for step in snapshot.revisions.replacements.history if step.old == old][-1:]
        raise UsageError(f"replace: {old} is a spare" + "".join(f"; {step.new} has replaced it" for step in last))
    if not spares:
        raise UsageError(f"replace: the cluster has no spare; {advice}")
    if request.new and request.new not in spares:
        raise UsageError(f"replace: {request.new} is not a spare; use {', '.join(spares)}, or {advice}")


def _choose_spare(request: ReplaceRequest, snapshot: Snapshot) -> str:
    """Return the spare to use, or raise RequestRejected.

    A spare that is stopped, or has another image than the replica, is used only if it is named.
    """
    find_obstacle = conditions.find_spare_obstacle if request.new else automatic.find_unavailability
    names = [request.new] if request.new else snapshot.revisions.spares.machines
    obstacles = {name: find_obstacle(name, snapshot, ignores_check=request.force) for name in names}
    if not request.new:
        for name in names:
            obstacles[name] = obstacles[name] or automatic.find_image_conflict(name, request.old, snapshot)
    if usable := [name for name, obstacle in obstacles.items() if not obstacle]:
        return usable[0]
    reasons = "; ".join(f"{name} cannot be used: {obstacle}" for name, obstacle in obstacles.items())
    raise RequestRejected(f"replace {request.old}: {reasons}")


def _list_interrupted_groups(old: str, groups: list[str], snapshot: Snapshot) -> list[str]:
    """Return the groups that serve now, and that the replacement interrupts.

    After the loss of its node, a group only serves if it has given up the ranks there.
    """
    records = snapshot.cluster.records
    vacated = [name for name in groups if name in records and old in records[name].record.recovery.vacated_nodes]
    own = [name for name in (groups if old in snapshot.cluster.nodes else vacated) if may_serve(name, snapshot)]
    coupled = (other for name in own for other in snapshot.group_layouts[name].coupled_groups)
    return list(dict.fromkeys((*own, *(name for name in coupled if may_serve(name, snapshot)))))


def _is_drained(node: str, groups: list[str], snapshot: Snapshot) -> bool:
    reports = (snapshot.cluster.phase_reports(name).get(node) for name in groups)
    return is_stopped(node, snapshot) and all(report is None or report.phase is Phase.STOPPED for report in reports)


async def replace_node(
    state: NodeState,
    request: ReplaceRequest,
    requester: Requester,
    store: Callable[[WriteReplacements], Awaitable[str]],
) -> ReplacementPlanJson:
    """Store the replacement, or begin the drain that it needs. `store` returns why the write has failed."""
    snapshot = state.create_snapshot(time.monotonic())
    plan = plan_replacement(request, snapshot)
    if request.dry_run:
        return plan
    cause, _ = create_causes(state, Message("replacement of {}", "替换 {}", request.old), requester, request.reason)
    if plan["needs_drain"]:
        if not find_node_stop(request.old, snapshot):
            # The node itself carries the request out.
            record_request(state, request.old, cause, run=bool(request.drain_s), drain_s=request.drain_s)
        return plan
    write = conditions.write_replacement(request.old, plan["new"], requester.describe(state.node_name), snapshot)
    if problem := await store(write):
        raise RequestRejected(
            f"replace {request.old}: {problem}; see yrnode status, and retry if it was not replaced"
        )
    if find_node_stop(plan["new"], snapshot):
        record_request(state, plan["new"], cause, run=True)
    return {**plan, "replaced": True}
