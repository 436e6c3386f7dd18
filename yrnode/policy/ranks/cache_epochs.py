"""Keep every rank from the cached blocks that a collapsed replica has saved.

Until its probes find the fault, such a replica saves corrupted blocks under valid keys, and its clients then move
to a replica that would load them. So all keys include an epoch, which changes with each collapse of the model.

An epoch must never return. Therefore a collapse is written into the group's record as soon as it is found, and stays
there if the group recovers, gets another model or is removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from yrnode.model.blocks import SpoiledBlocks
from yrnode.model.check_result import CheckStatus
from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.group import GroupRecord, GroupState
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.ranks.collapses import list_failing_groups, list_own_failing_groups
from yrnode.policy.ranks.wrong_answers import ANSWERS_CHECK, list_probed_ranks


def update_record(name: str, record: GroupRecord, facts: Facts) -> GroupRecord:
    """Return the record of a group with what this node has to add about collapses."""
    key_name = _get_key_name(name, facts)
    if key_name is None:
        return record
    if name in list_own_failing_groups(facts):
        record = _add_collapse(name, record, facts)
    elif record.collapsed_node == facts.node_name and _is_over(name, facts):
        # Another node could read the record before the fault, and end a collapse that has only begun.
        record = replace(record, collapsed_node="")
    # No node restores the record of a removed group if etcd loses its data.
    inherited = (each for each in _list_of_removed_groups(facts) if each.may_affect(key_name))
    return replace(record, spoiled_blocks=_keep_latest((*_list_spoiled(name, record, facts), *inherited)))


def keep_collapse(name: str, old: GroupRecord, new: GroupRecord, facts: Facts) -> GroupRecord:
    """Add a collapse to the record that follows `old`, if the node that has found it has not written it yet."""
    if name not in list_failing_groups(facts):
        return new
    known = _add_collapse(name, old, facts)
    new = replace(new, collapsed_generation=known.collapsed_generation, collapsed_node=known.collapsed_node)
    return replace(new, spoiled_blocks=known.spoiled_blocks)


def choose_epochs(groups: Iterable[str], facts: Facts) -> dict[str, str]:
    """Return the epoch of each group. It is empty until a group that may share its blocks collapses."""
    failing = set(list_failing_groups(facts))
    records = _collect_records(facts)
    # A collapse counts before its record is written.
    records = {name: _add_collapse(name, each, facts) if name in failing else each for name, each in records.items()}
    spoiled = _keep_latest(each for name, record in records.items() for each in _list_spoiled(name, record, facts))
    epochs = {}
    for name in groups:
        if (key_name := _get_key_name(name, facts)) is not None:
            shared = [f"{each.group}/{each.number}" for each in spoiled if each.may_affect(key_name)]
            # A group that is still collapsed must not save blocks under the new keys of the others.
            own = [f"only {name}"] if name in records and records[name].collapsed_node else []
            epochs[name] = ", ".join((*shared, *own))
    return epochs


def _get_key_name(name: str, facts: Facts) -> str | None:
    """Return the beginning of the keys of the group's blocks, or None if it uses no external cache."""
    layout = facts.group_layouts.get(name)
    return layout.key_name if layout and layout.block_format else None


def _is_over(name: str, facts: Facts) -> bool:
    """Whether the group runs and passes its probes again. A new or paused daemon has no results at first."""
    group = facts.groups[name]
    results = (rank.get_result(ANSWERS_CHECK) for rank in list_probed_ranks(group, facts))
    has_passed = all(result.status is CheckStatus.OK for result in results)
    is_running = group.record.state is GroupState.RUNNING
    return is_running and has_passed and name not in list_failing_groups(facts)


def _add_collapse(name: str, record: GroupRecord, facts: Facts) -> GroupRecord:
    """Return the record with the group's present collapse, unless it has that already."""
    key_name = _get_key_name(name, facts)
    if key_name is None or record.collapsed_node:
        return record
    # Other records may have the collapses of an earlier group with this name.
    known = (each for other in _collect_records(facts).values() for each in other.spoiled_blocks)
    latest = max([record.collapsed_generation, *(each.number for each in known if each.group == name)])
    number = max(record.generation, latest + 1)
    spoiled = _keep_latest((*_list_spoiled(name, record, facts), SpoiledBlocks(name, key_name, number)))
    return replace(record, collapsed_generation=number, collapsed_node=facts.node_name, spoiled_blocks=spoiled)


def _list_spoiled(name: str, record: GroupRecord, facts: Facts) -> tuple[SpoiledBlocks, ...]:
    """Return the collapses in a group's record. One that 0.7.0 has stored has only `collapsed_generation`."""
    number = record.collapsed_generation
    key_name = _get_key_name(name, facts) if name in facts.group_layouts else ""
    is_listed = any((each.group, each.number) == (name, number) for each in record.spoiled_blocks)
    if is_listed or not number or key_name is None:
        return record.spoiled_blocks
    return *record.spoiled_blocks, SpoiledBlocks(name, key_name, number)


@derive_once
def _list_of_removed_groups(facts: Facts) -> list[SpoiledBlocks]:
    removed = facts.cluster.records.keys() - facts.group_layouts.keys()
    return [each for name in removed for each in _list_spoiled(name, facts.cluster.records[name].record, facts)]


def _collect_records(facts: Facts) -> dict[str, GroupRecord]:
    """Return the records of all groups, also of removed ones."""
    return {
        name: found for name in {*facts.cluster.records, *facts.groups} if (found := get_group_record(name, facts))
    }


def _keep_latest(spoiled: Iterable[SpoiledBlocks]) -> tuple[SpoiledBlocks, ...]:
    """Return the latest collapse of each group and model, in an order that is the same on every node."""
    return tuple({(each.group, each.key_name): each for each in sorted(spoiled)}.values())
