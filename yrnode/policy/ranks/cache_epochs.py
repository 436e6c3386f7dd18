"""Keep every rank from the cached blocks that a collapsed replica has saved.

Until its probes find the fault, such a replica saves corrupted blocks under valid keys, and its clients then move
to a replica that would load them. So all keys include an epoch, which changes with each collapse of the model.
"""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.model.cause import Reason
from yrnode.model.facts import Facts
from yrnode.model.group import GroupRecord
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.ranks.collapses import list_failing_groups


def find_collapsed_generation(name: str, old: GroupRecord, new: GroupRecord, facts: Facts) -> int:
    """Return `collapsed_generation` for the record that follows `old`, whatever has caused the restart."""
    has_collapsed = new.cause.reason is Reason.MODEL_COLLAPSED or name in list_failing_groups(facts)
    return old.generation if has_collapsed else old.collapsed_generation


def choose_epochs(groups: Iterable[str], facts: Facts) -> dict[str, str]:
    """Return the epoch of each group. It is empty until a group that may share its blocks collapses."""
    failing = set(list_failing_groups(facts))
    layouts = {name: layout for name, layout in facts.group_layouts.items() if layout.block_format}
    collapses: dict[str, list[str]] = {}
    for name, layout in sorted(layouts.items()):
        if record := get_group_record(name, facts):
            generation = record.generation if name in failing else record.collapsed_generation
            collapses.setdefault(layout.key_name, []).extend([f"{name}/{generation}"] if generation else [])
    epochs = {}
    for name in layouts.keys() & groups:
        # A group that is still collapsed must not save blocks under the new keys of the others.
        own = [f"only {name}"] if name in failing else []
        epochs[name] = ", ".join((*collapses.get(layouts[name].key_name, ()), *own))
    return epochs
