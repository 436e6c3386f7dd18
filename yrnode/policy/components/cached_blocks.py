"""Decide whether a group could find blocks in the external cache that are wrong for it.

A key depends on the last part of the model's path and on the hash seed, so a difference in either keeps blocks apart.
Blocks outlive their ranks. Therefore each group record lists the kinds that its earlier generations have left.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace

from yrnode.model.action import WriteRecords
from yrnode.model.blocks import BlockKind
from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.layout import find_cache
from yrnode.model.message import Message
from yrnode.model.revision import RolloutState
from yrnode.policy.cluster.operator_requests import find_requested_rollouts, get_group_record, is_stopped
from yrnode.policy.ranks.cache_epochs import keep_collapse

MAX_KINDS = 16
"""The limit for one record."""


@dataclass(frozen=True)
class Collision:
    """Cached blocks that have a group's keys, but are wrong for it.

    `writer`: the group that still writes these blocks, or none if they are only left in the cache.
    """

    kind: BlockKind
    writer: str = ""


def find_collision(name: str, revision: str, facts: Facts) -> Collision | None:
    """Return blocks that the group could take for its own if it began to run the revision."""
    changed_at = collect_weights_times(facts, revision).get(name, 0.0)
    changed_at = max(changed_at, _get_rollback_change_time(name, revision, facts))
    found = (*_list_running_kinds(facts), *_list_requested_kinds(name, facts), *_list_left_kinds(facts))
    return next((c for c in found if collides(name, revision, c.kind, facts, changed_at)), None)


def has_other_format(name: str, revision: str, facts: Facts) -> bool:
    """Whether the cache has blocks with the group's keys from other settings. The age of files does not count."""
    found = (*_list_running_kinds(facts), *_list_left_kinds(facts))
    return any(collides(name, revision, each.kind, facts) for each in found)


def has_missed_empty_cache(name: str, state: RolloutState, facts: Facts) -> bool:
    """Whether a group's new format of blocks has missed the emptying of the cache.

    A rollout to another format restarts all users of the cache at once, but etcd may lose some records.
    """
    good = facts.revisions.get_layout(state.good, name)
    is_new_format = good and not state.has_served and collides(name, state.revision, good.block_kind, facts)
    return bool(is_new_format) and has_other_format(name, state.revision, facts)


def collides(name: str, revision: str, kind: BlockKind, facts: Facts, weights_changed_at: float = 0.0) -> bool:
    """Whether cached blocks of this kind would be wrong for the group in this revision.

    The kinds of the revision's other groups do not count, because an empty cache would get them too.
    """
    layout = facts.revisions.get_layout(revision, name)
    if layout is None or not layout.block_format or not layout.block_kind.may_share_keys(kind):
        return False
    if kind.digest == layout.block_kind.digest:
        return kind.since < weights_changed_at
    others = facts.revisions.rendered[revision].layouts.values()
    return all(kind.digest != other.block_kind.digest for other in others)


def describe_start_blocker(name: str, revision: str, facts: Facts) -> str:
    """Return what the first start of a group waits for, or an empty string."""
    collision = find_collision(name, revision, facts)
    if collision is None or not collision.kind.cache_generation:
        return ""
    if writer := collision.writer:
        return Message(
            "a rollout or stop of {}, whose cached blocks have the same keys but different content",
            "{} 上线或停止（其缓存块的键相同而内容不同）",
            writer,
        )
    return Message(
        "an empty cache: it now has different blocks with the same keys (run: yrnode restart cache)",
        "清空缓存：相同的键现在对应不同的块（请执行：yrnode restart cache）",
    )


def list_block_rollbacks(facts: Facts) -> dict[str, str]:
    """Return by group the revision of a rollback to other blocks, if this node has its rank 0 there.

    A pending rollout counts too, so that the weights have been examined before it can fail.
    """
    revisions = facts.revisions
    rollbacks = {}
    for name, stored in facts.cluster.records.items():
        state = stored.record.rollout
        for back, forward in ((state.last_served, revisions.current), (state.good, state.revision)):
            old = revisions.get_layout(back, name)
            new = revisions.get_layout(forward, name)
            is_examined_here = old and old.block_format and old.nodes[0] == facts.node_name
            if old and new and is_examined_here and old.block_format != new.block_format:
                rollbacks[name] = back
    return rollbacks


def _get_rollback_change_time(name: str, revision: str, facts: Facts) -> float:
    """Return when the weights were changed, if the revision is that of a rollback and the group has read others."""
    record = get_group_record(name, facts)
    layout = facts.revisions.get_layout(revision, name)
    if record is None or layout is None or not record.rollout.may_return or revision != record.rollout.good:
        return 0.0
    node = facts.cluster.nodes.get(layout.nodes[0])
    reported = node.health.revisions.rollback_weights_changed_at if node else {}
    changed_at = max(reported.get(name, 0.0), facts.revisions.rollback_weights_changed_at.get(name, 0.0))
    # The copy of a replica that was added later is newer than the blocks of the others.
    read_at = next((kind.since for kind in record.left_blocks if kind.digest == layout.block_kind.digest), 0.0)
    return changed_at if read_at < changed_at else 0.0


def list_read_times(name: str, kind: BlockKind, facts: Facts) -> list[float]:
    """Return when the group itself has read the weights for its cached blocks of this kind, as far as is known."""
    record = get_group_record(name, facts)
    if record is None:
        return []
    kinds = [left for left in record.left_blocks if _is_cached(left, facts)]
    if record.state is GroupState.RUNNING and (running := _get_running_kind(name, record, facts)):
        kinds.append(running)
    return [own.since for own in kinds if own.digest == kind.digest and own.since]


def record_left_blocks(update: WriteRecords, facts: Facts) -> WriteRecords:
    """Add to the records that begin a generation which blocks the previous one has left."""
    ended = {
        name: old
        for name, record in update.records.items()
        if (old := get_group_record(name, facts)) and old.generation < record.generation
    }
    # Mooncake's store is in the memory of the ranks.
    empties_other_store = ended.keys() >= set(_list_writers(facts))
    records = update.records
    for name, old in ended.items():
        # A group that yrnode 0.1.0 has stopped has no list.
        has_run = old.state is GroupState.RUNNING or not (old.left_blocks or old.rollout.follows_current)
        kinds = [kind for kind in old.left_blocks if _is_cached(kind, facts)]
        if has_run and (last := _get_running_kind(name, old, facts)):
            kinds = _limit_kinds(_add_kind(kinds, last), facts)
        kept = tuple(kind for kind in kinds if kind.cache_generation or not empties_other_store)
        records[name] = keep_collapse(name, old, replace(records[name], left_blocks=kept), facts)
    return replace(update, record=records.pop(update.name), coupled_records=records)


def _add_kind(kinds: list[BlockKind], last: BlockKind) -> list[BlockKind]:
    same = [kind for kind in kinds if (kind.digest, kind.hash_seed) == (last.digest, last.hash_seed)]
    since = min(kind.since for kind in (*same, last))
    return [*(kind for kind in kinds if kind not in same), replace(last, since=since)]


def _limit_kinds(kinds: list[BlockKind], facts: Facts) -> list[BlockKind]:
    """Make room for one kind: drop the oldest one whose seed cannot return, or merge two into one with any name."""
    if len(kinds) <= MAX_KINDS:
        return kinds
    layouts = (layout for rendered in facts.revisions.rendered.values() for layout in rendered.layouts.values())
    possible_seeds = {"", "0", *(layout.hash_seed for layout in layouts)}
    if retired := next((kind for kind in kinds if kind.hash_seed not in possible_seeds), None):
        return [kind for kind in kinds if kind is not retired]
    pairs = ((one, other) for one, other in itertools.combinations(kinds, 2) if one.hash_seed == other.hash_seed)
    one, other = next(pairs, kinds[:2])
    seed = one.hash_seed if one.hash_seed == other.hash_seed else ""
    merged = BlockKind(cache_generation=max(one.cache_generation, other.cache_generation), hash_seed=seed)
    return [merged, *(kind for kind in kinds if kind not in (one, other))]


def _list_writers(facts: Facts) -> dict[str, GroupRecord]:
    """Return the groups that use the cache, or will when their restart is over."""
    return {
        name: record
        for name, layout in facts.group_layouts.items()
        if layout.block_format
        and (record := get_group_record(name, facts))
        and (record.state is GroupState.RUNNING or not (record.rollout.follows_current or is_stopped(name, facts)))
    }


@derive_once
def _list_running_kinds(facts: Facts) -> list[Collision]:
    writers = _list_writers(facts).items()
    return [Collision(kind, name) for name, record in writers if (kind := _get_running_kind(name, record, facts))]


def _list_requested_kinds(reader: str, facts: Facts) -> Iterator[Collision]:
    now = facts.to_node_time(facts.now).wall
    for first, rollout in find_requested_rollouts(facts).items():
        # A new request for the reader replaces its present one.
        for name in () if first == reader else (first, *rollout.joined_groups):
            if kind := _get_kind(name, rollout.revision, now, facts):
                yield Collision(kind, name)


@derive_once
def _list_left_kinds(facts: Facts) -> list[Collision]:
    """Return the kinds of blocks that earlier generations have left in the cache, also of removed groups."""
    records = (get_group_record(name, facts) for name in sorted({*facts.cluster.records, *facts.groups}))
    kinds = (kind for record in records if record for kind in record.left_blocks)
    return [Collision(kind) for kind in kinds if _is_cached(kind, facts)]


def _get_running_kind(name: str, record: GroupRecord, facts: Facts) -> BlockKind | None:
    # The generation of a stopped group begins with the stop, long before it reads its weights.
    since = max(record.started_at, record.began_at.wall if record.began_at else 0.0) or record.written_at
    return _get_kind(name, record.rollout.revision, since, facts)


def _get_kind(name: str, revision: str, since: float, facts: Facts) -> BlockKind | None:
    if revision and revision not in facts.revisions.rendered:
        return BlockKind(cache_generation=_get_cache_generation(facts), hash_seed="")
    layout = facts.revisions.get_layout(revision, name)
    if layout is None or not layout.block_format:
        return None
    generation = _get_cache_generation(facts) if layout.stores_in_workers else 0
    return replace(layout.block_kind, cache_generation=generation, since=since)


def _is_cached(kind: BlockKind, facts: Facts) -> bool:
    return not 0 < kind.cache_generation < _get_cache_generation(facts)


@derive_once
def _get_cache_generation(facts: Facts) -> int:
    record = get_group_record(find_cache(facts.group_layouts), facts)
    return record.generation if record else 0


@derive_once
def collect_weights_times(facts: Facts, revision: str) -> dict[str, float]:
    """Return by group when a file of its model was last changed, as the node of rank 0 reports it."""
    checks = (facts.revisions.check, *(node.health.revisions.check for node in facts.cluster.nodes.values()))
    times = (time for check in checks if check.revision == revision for time in check.weights_changed_at.items())
    return dict(sorted(times))
