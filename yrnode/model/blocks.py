"""The kinds of blocks in the external cache. Two kinds under one name give wrong answers, without any error."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.limits import Count, Name, WallTime

HASH_SEED_VARIABLE = "PYTHONHASHSEED"
MAX_HASH_SEED = 2**32 - 1
"""Python does not start with a larger one."""


@dataclass(frozen=True)
class BlockKind:
    """The blocks that a group writes with one set of settings."""

    name: Name = ""
    """The beginning of their keys. Empty if it is not known, so it may be any name."""
    digest: Name = ""
    """The digest of the settings that determine the blocks' content."""
    cache_generation: Count = 0
    """The last generation of the cache that may have them. 0 if they are in another store, such as Mooncake's."""
    since: WallTime = 0.0
    """No block is from weights that were read before this time."""
    hash_seed: Name = "0"
    """The seed of the hashes in their keys. Empty if yrnode has not chosen it, so it may be any seed."""

    def may_share_keys(self, other: BlockKind) -> bool:
        return _may_be_equal(self.name, other.name) and _may_be_equal(self.hash_seed, other.hash_seed)


@dataclass(frozen=True, order=True)
class SpoiledBlocks:
    """The latest collapse of a group, before which it may have saved corrupted blocks."""

    group: Name
    key_name: Name
    """The beginning of their keys. Empty if it is not known, so it may be any name."""
    number: Count
    """It rises with each collapse of the group, and is its generation unless that has had several."""

    def may_affect(self, key_name: str) -> bool:
        return _may_be_equal(self.key_name, key_name)


def _may_be_equal(one: str, other: str) -> bool:
    return one == other or not one or not other
