"""Find the groups whose blocks differ, although vllm-ascend gives them the same keys in the external cache.

Its keys have only the last part of the model's path and the hash seed. The cache plug-in adds the rest, but a
running rank may lack it.
"""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.model.blocks import HASH_SEED_VARIABLE
from yrnode.model.layout import STORE_BACKEND, BlockFormat, GroupLayout
from yrnode.model.message import Message
from yrnode.model.text import shorten_names

_UNKNOWN = ""
_DEFAULT_BACKEND = '"mooncake"'


def may_share_keys(one: GroupLayout, other: GroupLayout) -> bool:
    return bool(one.block_format and other.block_format) and one.block_kind.may_share_keys(other.block_kind)


def list_block_changes(old: GroupLayout | None, new: GroupLayout | None) -> list[str]:
    """Return the settings in which the blocks of two layouts differ."""
    if not (old and new and old.block_format and new.block_format):
        return []
    return _list_differences(old.block_format, new.block_format)


def find_key_collisions(name: str, layouts: Mapping[str, GroupLayout]) -> dict[str, list[str]]:
    """Return the groups whose blocks this one may take for its own, each with the settings in which they differ."""
    own = layouts[name]
    sharing = {other: theirs for other, theirs in layouts.items() if _may_find_blocks(own, theirs)}
    changes = {other: _list_differences(own.key_format, theirs.key_format) for other, theirs in sharing.items()}
    return {other: settings for other, settings in changes.items() if settings}


def describe_key_collisions(collisions: Mapping[str, list[str]]) -> str:
    settings = sorted({setting for settings in collisions.values() for setting in settings})
    groups = shorten_names(list(collisions))
    return Message(
        "may load the cached blocks of {}, which were computed with another {}",
        "可能加载 {} 的缓存块，而这些块是用不同的 {} 计算的",
        groups,
        shorten_names(settings),
    )


def _may_find_blocks(one: GroupLayout, other: GroupLayout) -> bool:
    if not may_share_keys(one, other):
        return False
    parts = zip(_list_key_parts(one.block_format), _list_key_parts(other.block_format), strict=True)
    return all(_UNKNOWN in own | theirs or own & theirs for own, theirs in parts)


def _list_key_parts(blocks: BlockFormat) -> list[set[str]]:
    """Return the possible values of what keeps blocks apart: the store, the seed, and the model's name."""
    backends = blocks.get(STORE_BACKEND) or {_UNKNOWN if "config" in blocks else _DEFAULT_BACKEND}
    names = {model.rstrip("/").rpartition("/")[2].partition("@")[0] for model in blocks["model"]}
    if any(model.endswith("/") for model in blocks["model"]):
        # Some keys then have no name, like those of any other such model.
        names.add("/")
    if "VLLM_MODEL_REDIRECT_PATH" in blocks:
        names.add(_UNKNOWN)
    return [set(map(str.lower, backends)), set(blocks.get(HASH_SEED_VARIABLE) or {_UNKNOWN}), names]


def _list_differences(one: BlockFormat, other: BlockFormat) -> list[str]:
    return sorted(name for name in one.keys() | other.keys() if one.get(name) != other.get(name))
