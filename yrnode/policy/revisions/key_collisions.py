"""Find the groups whose blocks differ, although vllm-ascend gives them the same keys in the external cache.

Its keys have only the last part of the model's path and the hash seed. The cache plug-in adds the rest, but it is
only in ranks that use the datasystem, and that yrnode 0.6.0 or later has started.
"""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.blocks import HASH_SEED_VARIABLE
from yrnode.model.layout import STORE_BACKEND, GroupLayout
from yrnode.model.text import shorten_names

RENAME_MODEL = "give each model a path with a last part of its own, as with a symbolic link, and empty the cache"


def may_share_keys(one: GroupLayout, other: GroupLayout) -> bool:
    return bool(one.block_format and other.block_format) and one.block_kind.may_share_keys(other.block_kind)


def list_block_changes(old: GroupLayout | None, new: GroupLayout | None) -> list[str]:
    """Return the settings in which the blocks of two layouts differ."""
    if not (old and new and old.block_format and new.block_format):
        return []
    names = old.block_format.keys() | new.block_format.keys()
    return sorted(name for name in names if old.block_format.get(name) != new.block_format.get(name))


def find_key_collisions(name: str, layouts: Mapping[str, GroupLayout]) -> dict[str, list[str]]:
    """Return the groups whose blocks this one may take for its own, each with the settings in which they differ."""
    own = layouts[name]
    sharing = {other: theirs for other, theirs in layouts.items() if _may_find_blocks(own, theirs)}
    changes = {other: _list_differences(own, theirs, other in own.peers) for other, theirs in sharing.items()}
    return {other: settings for other, settings in changes.items() if settings}


def describe_key_collisions(collisions: Mapping[str, list[str]]) -> str:
    settings = sorted({setting for settings in collisions.values() for setting in settings})
    groups = shorten_names(list(collisions))
    return f"may load the cached blocks of {groups}, which were computed with another {shorten_names(settings)}"


def _may_find_blocks(one: GroupLayout, other: GroupLayout) -> bool:
    are_equal = (_may_be_equal(one, other, setting) for setting in (STORE_BACKEND, HASH_SEED_VARIABLE))
    return may_share_keys(one, other) and all(are_equal)


def _may_be_equal(one: GroupLayout, other: GroupLayout, setting: str) -> bool:
    """A setting that the cluster file does not show may have any value."""
    own, theirs = (layout.block_format.get(setting, frozenset({""})) for layout in (one, other))
    return "" in own | theirs or not own.isdisjoint(theirs)


def _list_differences(one: GroupLayout, other: GroupLayout, are_peers: bool) -> list[str]:
    """Prefill and decode differ by design, except in what both roles need alike."""
    settings = list_block_changes(one, other)
    if len({model.rstrip("/") for layout in (one, other) for model in layout.block_format["model"]}) == 1:
        settings = [name for name in settings if name != "model"]
    return [name for name in settings if name in one.pairing or name in other.pairing] if are_peers else settings
