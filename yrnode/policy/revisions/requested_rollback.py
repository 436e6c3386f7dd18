"""Decide whether a group that still serves may roll back. Its restart must not be needless or an outage."""

from __future__ import annotations

from yrnode.model.facts import Facts
from yrnode.model.revision import name_revision
from yrnode.policy.cluster.operator_requests import find_requested_rollouts
from yrnode.policy.revisions.current import find_change_blocker
from yrnode.policy.revisions.group_revision import plan_rollback
from yrnode.policy.revisions.joined_groups import get_group_rollout
from yrnode.policy.revisions.withdrawal import list_substitutes


def find_rollback_obstacle(group: str, revision: str, facts: Facts) -> str:
    """Return why the group cannot roll back from this revision, or an empty string."""
    if blocker := find_change_blocker(facts):
        return blocker
    state = get_group_rollout(group, facts)
    if state.revision != revision or group in find_requested_rollouts(facts):
        return "another rollout has changed it"
    if not state.may_return:
        return f"{name_revision(revision)} already counts as good"
    states = plan_rollback(group, "", facts)
    if states is None:
        return f"it is paused, or {name_revision(state.good)} cannot run now"
    if not list_substitutes(states, facts):
        return "no other replica would serve meanwhile"
    return ""
