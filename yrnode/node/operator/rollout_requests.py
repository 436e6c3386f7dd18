"""Request that one target restarts with the current revision, or that a group rolls back from it.

`yrnode rollout` makes these requests.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from yrnode.interface.doc import Doc
from yrnode.model.cause import Cause
from yrnode.model.cluster import RestartRequest
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.layout import ROUTER
from yrnode.model.limits import Delay, Name, Text
from yrnode.model.revision import RolloutRequest, name_revision
from yrnode.model.snapshot import Snapshot
from yrnode.node.operator.operator_requests import record_request
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.revisions import rollout_plan
from yrnode.policy.revisions.current import find_change_blocker
from yrnode.policy.revisions.effects import describe_outage
from yrnode.policy.revisions.group_revision import get_last_attempt, plan_rollback
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.requested_rollback import find_rollback_obstacle
from yrnode.policy.revisions.warnings import list_warnings

if TYPE_CHECKING:
    from yrnode.interface.revisions import RolloutPlanJson


@dataclass(frozen=True)
class RolloutStep:
    target: Annotated[Name, Doc("a group, `cache`, `router`, `etcd` or `service/<name>`")]
    node: Annotated[Name, Doc("the node, for an etcd member, a service or one of several routers")] = ""
    revision: Annotated[Name, Doc("restart only while the revision with this ID is current")] = ""
    drain_s: Annotated[Delay, Doc("the drain timeout")] = 60.0
    force: Annotated[bool, Doc("ignore the results of the checks")] = False
    allow_outage: Annotated[bool, Doc("restart even if no other group serves meanwhile")] = False
    reason: Annotated[Text, Doc("the reason, which is recorded in the events")] = ""
    dry_run: Annotated[bool, Doc("only return the plan")] = False


@dataclass(frozen=True)
class RollbackRequest:
    target: Annotated[Name, Doc("a group")]
    revision: Annotated[Name, Doc("the ID of the revision that has failed")]
    failure: Annotated[Text, Doc("what the group does wrong with that revision")]
    drain_s: Annotated[Delay, Doc("the drain timeout")] = 60.0


def request_rollback(state: NodeState, request: RollbackRequest, cause: Cause, now: float) -> None:
    """Request that a group rolls back. It still serves, so it is drained first."""
    snapshot = state.create_snapshot(now)
    name = request.target
    record = get_group_record(name, snapshot)
    if record is None or name not in snapshot.group_layouts:
        raise UsageError(f"rollback: there is no group {name}")
    if obstacle := find_rollback_obstacle(name, request.revision, snapshot):
        raise RequestRejected(obstacle)
    joined = tuple(other for other in plan_rollback(name, "", snapshot) or () if other != name)
    failure = state.redact(request.failure)
    restart = RestartRequest(record.generation, request.drain_s, joined, state.node_name, cause.message, failure)
    record_request(state, name, cause, restart=restart)


def request_rollout(
    state: NodeState, step: RolloutStep, cause: Cause, now: float, accepted: Mapping[str, str] | None = None
) -> RolloutPlanJson:
    """Return the plan. `accepted`: see `RevisionStore.list_acceptances`."""
    snapshot = state.create_snapshot(now)
    if blocker := find_change_blocker(snapshot):
        raise RequestRejected(f"rollout {step.target}: {blocker}")
    statuses = [status for status in list_target_statuses(snapshot) if status.name == step.target]
    if not any(status.node == step.node for status in statuses):
        raise UsageError(f"rollout: there is no target {step.target}{step.node and f' on {step.node}'}")
    plan = rollout_plan.plan_rollout(step.target, snapshot, step.node)
    unfinished = _validate_step(step, plan, snapshot, accepted or {})
    drain_s = step.drain_s if set(plan.interrupted) & {step.target, *plan.joined} else 0.0
    router_drains = step.target == ROUTER and (step.node or rollout_plan.replaces_relay(snapshot))
    router_drain_s = step.drain_s if router_drains and not plan.has_outage else 0.0
    answer: RolloutPlanJson = {
        "target": plan.target,
        "joined": dict(plan.joined),
        "interrupted": list(plan.interrupted),
        "substitutes": list(plan.substitutes),
        "has_outage": plan.has_outage,
        "typical_s": plan.typical_s,
        "node": step.node,
        "outage": describe_outage(plan, snapshot) if plan.has_outage else "",
        "waiting_for": unfinished,
        "attempt": 0,
        "drain_s": drain_s or router_drain_s,
        "warnings": list_warnings(plan, snapshot),
    }
    if step.dry_run or unfinished:
        return answer
    attempt = 1 + max(get_last_attempt(step.target, snapshot), *(status.rollout.attempt for status in statuses))
    request = RolloutRequest(
        snapshot.revisions.current, attempt, tuple(plan.joined), step.node, avoids_outage=bool(plan.substitutes)
    )
    restart = RestartRequest(0, drain_s, tuple(plan.joined), state.node_name, cause.message)
    record_request(
        state,
        step.target,
        cause,
        drain_s=router_drain_s,
        restart=restart if step.target in state.group_layouts else None,
        rollout=request,
    )
    return {**answer, "attempt": attempt}


def _validate_step(
    step: RolloutStep, plan: rollout_plan.RolloutPlan, snapshot: Snapshot, accepted: Mapping[str, str]
) -> list[str]:
    """Raise RequestRejected, or return the checks that have not ended yet."""
    command = f"rollout {step.target}"
    current = snapshot.revisions.current
    if step.revision not in ("", current):
        raise RequestRejected(f"{command}: {name_revision(current)} was applied meanwhile; run this command again")
    if rejection := rollout_plan.find_rejection(plan, snapshot):
        raise RequestRejected(f"{command}: {rejection}")
    problems, unfinished = ([], []) if step.force else rollout_plan.evaluate_checks(plan, snapshot, accepted)
    if problems:
        raise RequestRejected(f"{command}: {problems[0]}; {step.target} was not restarted (--force skips this check)")
    if plan.has_outage and not step.allow_outage and not step.dry_run:
        raise RequestRejected(f"{command}: no other group serves any more; {step.target} was not restarted")
    # Not in a dry run, which precedes the earlier steps of the same rollout.
    if step.dry_run or step.force:
        return unfinished
    problems, awaited = rollout_plan.evaluate_earlier_steps(plan, snapshot)
    if problems:
        raise RequestRejected(f"{command}: {problems[0]}")
    return unfinished + awaited
