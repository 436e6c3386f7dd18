"""Decide everything that should be done now, and when to decide again."""

from __future__ import annotations

from contextlib import nullcontext

from yrnode.model.action import AcceptRequest, Action, Catch, SaveRecord, SaveRollout, WriteRecords
from yrnode.model.facts import Facts
from yrnode.model.lifecycle import ComponentOperation
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import component
from yrnode.policy.group import decision
from yrnode.policy.ranks import engine_recovery
from yrnode.policy.revisions.component_revision import decide_rollout_actions
from yrnode.policy.revisions.returning_node import postpone_fence_removal
from yrnode.policy.revisions.withdrawal import decide_withdrawals
from yrnode.policy.spares import automatic


def decide_actions(facts: Facts, catch: Catch = nullcontext) -> list[Action]:
    """Return at most one action for each group and each component. Components follow their group, so groups are
    first. Each is decided in a context of `catch`."""
    actions: list[Action] = []
    with catch("decision for requests"):
        actions += operator_requests.decide_request_actions(facts)
    with catch("decision for missed rollouts"):
        actions = list(filter(None, (postpone_fence_removal(action, facts) for action in actions)))
    if any(isinstance(action, AcceptRequest | SaveRollout) for action in actions):
        # The new request or revision may change all other decisions.
        return actions
    with catch("decision for spares"):
        actions += filter(None, [automatic.decide_action(facts)])
    if rollouts := list(decide_rollout_actions(facts, catch)):
        return [*actions, *rollouts]
    actions += decide_withdrawals(facts, catch)
    group_actions: list[Action] = []
    for group in facts.groups.values():
        with catch(f"decision for {group.name}"):
            group_actions += filter(None, [decision.decide_action(group, facts)])
    actions += group_actions
    changed_groups = {a.name for a in group_actions if isinstance(a, SaveRecord)}
    changed_groups |= {name for a in group_actions if isinstance(a, WriteRecords) for name in a.records}
    for view in facts.components.values():
        # A start is decided for the present group record, which may be about to change.
        is_outdated = changed_groups & {view.spec.group, view.spec.cache_group}
        with catch(f"decision for {view.name}"):
            action = component.decide_action(view, facts)
            if action and not (is_outdated and action.operation is ComponentOperation.START):
                actions.append(action)
    return actions


def get_next_deadline(facts: Facts) -> float | None:
    """Return when to decide again even if nothing happens, in monotonic seconds."""
    deadlines = [component.deadline for component in facts.components.values() if component.deadline is not None]
    for group in facts.groups.values():
        deadlines += [group.record_read_at + delay for delay in (group.record.backoff_s, decision.PROGRESS_DELAY_S)]
        if group.record.recovery.is_active:
            deadlines.append(engine_recovery.get_deadline(group, facts))
    return min((deadline for deadline in deadlines if deadline > facts.now), default=None)
