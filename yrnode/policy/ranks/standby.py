"""Decide when the standby of a rank starts and ends. No other decision depends on a standby."""

from __future__ import annotations

from yrnode.model.cause import Reason
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot


def find_end_reason(rank: str, snapshot: Snapshot) -> str:
    """Return why the rank must not have a standby now, or an empty string."""
    view = snapshot.components.get(rank)
    if view is None or view.spec.group is None or not view.spec.standby:
        return "it is no longer configured"
    if not snapshot.groups[view.spec.group].should_run:
        return f"{view.spec.group} is stopped"
    for other in snapshot.components.values():
        blocker = other.cause.reason if other.state is ComponentState.CLEANING and other.cause else None
        if blocker is Reason.INSUFFICIENT_MEMORY:
            return f"{other.name} needs memory to start"
        if other is view and blocker is Reason.LEFTOVERS:
            return f"leftovers block the start of {rank}"
    return ""


def may_start_standby(rank: str, snapshot: Snapshot) -> bool:
    """Whether the rank's standby may start.

    All ranks of the group on this node must be ready, because the imports would slow their start.
    """
    if find_end_reason(rank, snapshot):
        return False
    group = snapshot.groups[snapshot.components[rank].restart_unit]
    members = snapshot.list_remaining_members(group)
    return all(member.state is ComponentState.READY and member.exit_cause is None for member in members)
