"""Report the ranks that may load the cached blocks of another model."""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.policy.revisions.key_collisions import RENAME_MODEL, describe_key_collisions, find_key_collisions


def detect_key_collisions(snapshot: Snapshot) -> dict[str, Cause]:
    """Return one problem for each group, because its ranks have started together and with the same settings."""
    found: dict[str, Cause] = {}
    for rank in snapshot.components.values():
        group = rank.restart_unit
        is_due = rank.spec.kind == "rank" and rank.state in PAST_STARTUP and group in snapshot.group_layouts
        if not is_due or group in found or not (defect := _describe_key_defect(rank)):
            continue
        if collisions := find_key_collisions(group, snapshot.group_layouts):
            found[group] = Cause(Reason.KEY_COLLISION, describe_key_collisions(collisions), defect, rank.name)
    return found


def _describe_key_defect(rank: ComponentView) -> str:
    """Return why the rank's keys do not identify its model, with the remedy. Empty if they do."""
    if rank.spec.cache_plugin:
        return rank.key_defect
    return f"yrnode cannot change the keys of this store; {RENAME_MODEL}"
