"""Decide when the standby of a rank starts and ends. No other decision depends on a standby."""

from __future__ import annotations

from yrnode.model.cause import Reason
from yrnode.model.facts import Facts
from yrnode.model.lifecycle import ComponentState


def find_end_reason(rank: str, facts: Facts) -> str:
    """Return why the rank must not have a standby now, or an empty string."""
    view = facts.components.get(rank)
    if view is None or view.spec.group is None or not view.spec.standby:
        return "it is no longer configured"
    if not facts.groups[view.spec.group].should_run:
        return f"{view.spec.group} is stopped"
    for other in facts.components.values():
        blocker = other.cause.reason if other.state is ComponentState.CLEANING and other.cause else None
        if blocker is Reason.INSUFFICIENT_MEMORY:
            return f"{other.name} needs memory to start"
        if other is view and blocker is Reason.LEFTOVERS:
            return f"leftovers block the start of {rank}"
    return ""


def may_start_standby(rank: str, facts: Facts) -> bool:
    """Whether the rank's standby may start.

    All ranks of the group on this node must be ready, because the imports would slow their start.
    """
    if find_end_reason(rank, facts):
        return False
    group = facts.groups[facts.components[rank].restart_unit]
    members = facts.list_remaining_members(group)
    return all(member.state is ComponentState.READY and member.exit_cause is None for member in members)
