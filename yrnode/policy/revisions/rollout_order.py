"""Decide which targets `yrnode rollout` changes, in which order, and which ones it skips or waits for.

The command calls this with what its daemon reports, so it needs no facts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from yrnode.model.lifecycle import Tier
from yrnode.model.rollout_target import RolloutProgress, TargetStatus


@dataclass(frozen=True)
class RolloutOrder:
    """The steps of a rollout of all pending targets, and the names of those that it skips."""

    steps: list[TargetStatus]
    returned: list[str]
    """The targets that have rolled back from the current settings. They are tried again only by name."""
    held: list[str]
    """A failed rollout has stopped before them. They probably have the same fault, or depend on the failed target."""
    left_out: list[TargetStatus]
    """The targets that would be steps, but need a fenced node."""


def order_pending_targets(statuses: Sequence[TargetStatus], replicas: Collection[str]) -> RolloutOrder:
    """Decide in which order the pending targets are rolled out, and which ones are skipped.

    `replicas`: the groups that another one can stand in for.
    """
    failed = [status for status in statuses if status.has_returned]
    returned = _list_names(failed)
    pending = [status for status in statuses if status.is_pending and status.name not in returned]
    held = _list_names(status for status in pending if any(_holds(first, status, replicas) for first in failed))
    due = sorted((status for status in pending if status.name not in held), key=_get_position)
    steps = [status for status in due if not status.fenced_nodes]
    return RolloutOrder(steps, returned, held, [status for status in due if status.fenced_nodes])


def order_named_targets(statuses: Sequence[TargetStatus], names: Iterable[str]) -> list[TargetStatus]:
    """Return the changed targets among the names, in the operator's order.

    A removed group is included, so that its rejection explains what to do.
    """
    changed = sorted((status for status in statuses if status.is_pending or status.is_removed), key=_get_position)
    return [status for name in dict.fromkeys(names) for status in changed if status.name == name]


def list_busy_targets(statuses: Sequence[TargetStatus], replicas: Collection[str]) -> list[TargetStatus]:
    """Return those that a rollout waits for before its first step.

    Otherwise the last serving group would stop while the previous one still loads its weights.
    """
    has_work = any(status.is_pending and status.progress is RolloutProgress.READY for status in statuses)
    return [status for status in statuses if _is_busy(status, is_needed=has_work and status.name in replicas)]


def find_failed_twin(
    status: TargetStatus, statuses: Sequence[TargetStatus], replicas: Collection[str]
) -> TargetStatus | None:
    """Return a replica, or the same target on another node, that has returned from a change that this one has too."""
    twins = replicas if status.name in replicas else (status.name,)
    failed = (other for other in statuses if other.has_returned and other.name in twins and other is not status)
    return next((other for other in failed if any(c in _list_changes(other) for c in _list_changes(status))), None)


def _list_changes(status: TargetStatus) -> list[tuple[str, object]]:
    return [(change.key.removeprefix(f"groups.{status.name}."), change.new_value) for change in status.changes]


def _is_busy(status: TargetStatus, *, is_needed: bool) -> bool:
    """Whether the rollout has to wait for this target. `is_needed`: it has to serve while another group restarts."""
    if status.fenced_nodes:
        return False
    if status.progress is not RolloutProgress.STARTING:
        return status.progress is RolloutProgress.REQUESTED
    if status.tier is Tier.SERVICE and not status.needed_by:
        return False
    if status.is_pending:
        return is_needed and status.has_returned
    # A new member of etcd starts without a request.
    return is_needed or status.rollout.attempt > 0 or status.tier is Tier.ETCD


def _holds(failed: TargetStatus, status: TargetStatus, replicas: Collection[str]) -> bool:
    if failed.tier is not Tier.ENGINE:
        return status.name in failed.needed_by
    are_replicas = failed.name in replicas and status.name in replicas
    return are_replicas or status.tier is Tier.ROUTER or status.is_removed


def _get_position(status: TargetStatus) -> tuple[bool, int, bool]:
    """Return the key by which the targets of a rollout are sorted.

    Removals follow the groups that may still use them. Within a tier, a target that does not work is first, so that
    it can serve while the others restart.
    """
    return status.is_removed, status.order, status.progress is RolloutProgress.READY


def _list_names(statuses: Iterable[TargetStatus]) -> list[str]:
    return list(dict.fromkeys(status.name for status in statuses))
