"""Describe when each change of a new revision takes effect."""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.model.layout import CACHE_GROUP, ROUTER
from yrnode.model.revision import ConfigChange
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import format_time_span
from yrnode.policy.cluster.operator_requests import is_stopped
from yrnode.policy.revisions.joined_groups import describe_block_change, list_active_groups
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_plan import RolloutPlan, plan_rollout


def describe_effects(
    changes: Sequence[ConfigChange], compared: str, snapshot: Snapshot
) -> list[tuple[ConfigChange, str]]:
    """Return the changes of the file and then the derived ones, each with its effect.

    `snapshot`: as if the new revision were the current one. `compared`: the revision that it replaces.
    """
    revisions = snapshot.revisions
    by_target = {
        # A change back to the running value needs no rollout.
        status.name: [
            change
            for change in revisions.rendered[compared].changes.get(status.name, ())
            if any(_overlap(change.key, pending.key) for pending in status.changes)
        ]
        for status in list_target_statuses(snapshot)
        if status.is_pending and revisions.is_different(status.name, compared, revisions.current)
    }
    rollouts = {target: _describe_rollout(target, snapshot) for target in by_target}
    derived = {
        own.key: own
        for found in by_target.values()
        for own in found
        if not any(_overlap(own.key, change.key) for change in changes)
    }
    effects = []
    for change in (*changes, *derived.values()):
        targets = [
            rollouts[target]
            for target, found in by_target.items()
            if any(_overlap(own.key, change.key) for own in found)
        ]
        effects.append(
            (change, f"needs a rollout of {', '.join(targets)}" if targets else _describe_other(change, snapshot))
        )
    return effects


def _overlap(one: str, other: str) -> bool:
    return f"{one}.".startswith(f"{other}.") or f"{other}.".startswith(f"{one}.")


def _describe_rollout(target: str, snapshot: Snapshot) -> str:
    plan = plan_rollout(target, snapshot)
    notes = [describe_outage(plan, snapshot)] if plan.has_outage else []
    new = snapshot.revisions.get_layout(snapshot.revisions.current, target)
    settings = describe_block_change(snapshot.group_layouts.get(target), new, snapshot)
    if settings and CACHE_GROUP in plan.joined:
        notes.append(f"the change of {settings} empties the cache")
    return f"{target} ({'; '.join(notes)})" if notes else target


def describe_outage(plan: RolloutPlan, snapshot: Snapshot) -> str:
    if plan.target == ROUTER and not snapshot.revisions.rendered[snapshot.revisions.current].router.node:
        return "its address no longer answers"
    return (
        "no service until it has restarted"
        if plan.typical_s is None
        else f"about {format_time_span(max(1, plan.typical_s))} without service"
    )


def _describe_new_group(name: str, snapshot: Snapshot) -> str:
    active = list_active_groups(snapshot)
    layout = snapshot.revisions.get_layout(snapshot.revisions.current, name)
    if is_stopped(name, snapshot):
        return f"stays stopped until: yrnode start {name}"
    if name in active or layout is None:
        return "changes no running process"
    for other, theirs in active.items():
        if overlap := layout.find_overlap(theirs):
            return f"starts when {other} no longer uses {overlap}"
    if CACHE_GROUP in active and not layout.node_set <= active[CACHE_GROUP].node_set:
        return f"starts after a rollout of {CACHE_GROUP}"
    return "starts now"


def _describe_other(change: ConfigChange, snapshot: Snapshot) -> str:
    match change.key.split("."):
        case ["groups", name] if change.new_value is None:
            return f"runs until: yrnode stop {name}"
        case ["groups", name]:
            return _describe_new_group(name, snapshot)
        case ["checks", *_]:
            return "takes effect now; a stricter limit when the check has passed with it"
        case ["groups", _, "restart_with"] | ["restarts" | "network", *_]:
            return "takes effect now"
        case ["api", *_] | ["nodes", _, "api", *_]:
            return "takes effect when yrnode restarts, which stops nothing else"
    return "changes no running process"
