"""Decide which rollouts a node carries out by itself when it returns, because they have gone on without it.

It keeps its fence until then, so its ranks start once, with the current revision. Nothing that serves restarts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from yrnode.model.action import AcceptRequest, Action, RemoveFence, SaveRollout
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorRequest
from yrnode.model.facts import Facts
from yrnode.model.flag_check import FlagResult
from yrnode.model.lifecycle import Tier
from yrnode.model.limits import END
from yrnode.model.message import Message
from yrnode.model.revision import RolloutRequest, name_revision
from yrnode.model.rollout_target import RolloutProgress, TargetStatus
from yrnode.policy.cluster import fences, images
from yrnode.policy.revisions import rollout_plan
from yrnode.policy.revisions.current import choose_current
from yrnode.policy.revisions.group_revision import get_last_attempt
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_order import order_pending_targets
from yrnode.policy.revisions.rollout_plan import RolloutPlan


def postpone_fence_removal(action: Action, facts: Facts) -> Action | None:
    """Return what to do in place of the action: a missed rollout, nothing for now, or the action itself."""
    if not isinstance(action, RemoveFence) or not fences.is_returning(facts):
        return action
    if images.find_missed_image(facts) or not _has_checked_revision(facts):
        return None
    statuses = list_target_statuses(facts)
    for status in order_pending_targets(statuses, facts.router_layout.replicas).left_out:
        if facts.node_name in status.fenced_nodes:
            plan = rollout_plan.plan_rollout(status.name, facts, status.node)
            if _is_due(status, statuses) and _is_safe(plan, facts):
                return _roll_out(status, plan, facts)
    return action


def _has_checked_revision(facts: Facts) -> bool:
    check = facts.revisions.check
    is_checking = any(flags.result is FlagResult.CHECKING for flags in check.flags.values())
    return check.revision == choose_current(facts) and not is_checking


def _is_due(status: TargetStatus, statuses: Sequence[TargetStatus]) -> bool:
    """Whether the returning node has to roll out this target now.

    A stopped or new group takes the revision at its start. A router or a service follows its other nodes.
    """
    if status.progress is RolloutProgress.REQUESTED:
        return False
    if status.tier is Tier.ENGINE:
        return status.progress is not RolloutProgress.STOPPED and not status.rollout.follows_current
    return not any(other.name == status.name and other.is_pending and not other.fenced_nodes for other in statuses)


def _is_safe(plan: RolloutPlan, facts: Facts) -> bool:
    if plan.interrupted or rollout_plan.find_rejection(plan, facts):
        return False
    problems, _ = rollout_plan.evaluate_checks(plan, facts, {})
    return not problems and not any(rollout_plan.evaluate_earlier_steps(plan, facts))


def _roll_out(status: TargetStatus, plan: RolloutPlan, facts: Facts) -> AcceptRequest | SaveRollout:
    current = facts.revisions.current
    if status.node:
        # A target has one request, which may be in use for another node.
        return SaveRollout(status.name, status.rollout.roll_out(RolloutRequest(current, status.rollout.attempt)))
    attempt = 1 + max(get_last_attempt(status.name, facts), status.rollout.attempt)
    previous = facts.operator_requests.get(status.name, OperatorRequest(0))
    request = replace(
        previous,
        seq=(previous.seq + 1) % END,
        requested_by=facts.node_name,
        reason=Message(
            "rollout of {0}, because node {1} rejoined",
            "节点 {1} 重新加入，上线{0}",
            name_revision(current),
            facts.node_name,
        ),
        requested_at=facts.to_node_time(facts.now).wall,
        restart=None,
        rollout=RolloutRequest(current, attempt, tuple(plan.joined)),
    )
    return AcceptRequest(status.name, Cause(Reason.OPERATOR, request.reason), request)
