"""Groups that restart together, because the cluster file couples them with `restart_with`.

The node that restarts a group also writes the next records of the coupled groups, in the same transaction. Nodes that
read these records restart nothing else because of them, so that one failure causes one restart of each group.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.message import Message
from yrnode.policy.cluster import operator_requests


def build_records(group: GroupView, record: GroupRecord, facts: Facts) -> dict[str, GroupRecord]:
    """Return the next records of the groups that restart with this one, by group. They count no failure."""
    request = facts.operator_requests.get(group.name)
    if request is not None and request.stops_target:
        # The coupled groups restart when this one starts again.
        return {}
    coupled = find_coupled_records(group.coupled_groups, facts)
    return {name: create_following_record(old, group.name, record) for name, old in coupled.items()}


def create_following_record(old: GroupRecord, first: str, origin: GroupRecord) -> GroupRecord:
    """Return the next record of a group that restarts with the group `first`, whose next record is `origin`."""
    cause = create_cause(first, origin.cause.message, origin.cause.failed_starts)
    record = old.begin_next_generation(GroupState.STOPPING, cause)
    return replace(record, began_at=origin.began_at)


def create_cause(first: str, why: str, failed_starts: int) -> Cause:
    """Return the cause for a group that restarts with the group `first`.

    Coupled groups share the count of failed starts, or each would end the other's try with empty directories.
    """
    return Cause(
        Reason.COUPLED,
        Message("restarts with {} ({})", "随 {} 一同重启（{}）", first, why),
        failed_starts=failed_starts,
    )


def find_coupled_records(names: Iterable[str], facts: Facts) -> dict[str, GroupRecord]:
    """Return the present records of the coupled groups that run and are neither paused nor stopped by an operator."""
    records = {name: get_latest_record(name, facts) for name in names}
    return {
        name: record
        for name, record in records.items()
        if record is not None
        and record.state is GroupState.RUNNING
        and not operator_requests.is_paused(name, facts)
        and not operator_requests.is_stopped(name, facts)
    }


def get_latest_record(name: str, facts: Facts) -> GroupRecord | None:
    """Return the record of a group that may have no members here. If etcd has lost data, this node's is newer."""
    stored = facts.cluster.records.get(name)
    own = facts.groups.get(name)
    if stored is None:
        return None
    return own.record if own is not None and own.record.order > stored.record.order else stored.record


def resolve_coupled_groups(restart_with: Mapping[str, Iterable[str]]) -> dict[str, tuple[str, ...]]:
    """Return for each group all groups that are coupled with it, in either direction and through other groups."""
    coupled = {name: {name} for name in restart_with}
    for name, others in restart_with.items():
        for other in others:
            if other in coupled and other not in coupled[name]:
                merged = coupled[name] | coupled[other]
                coupled.update(dict.fromkeys(merged, merged))
    order = {name: position for position, name in enumerate(restart_with)}
    return {name: tuple(sorted(merged - {name}, key=order.__getitem__)) for name, merged in coupled.items()}
