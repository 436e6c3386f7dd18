"""Find the groups that have to change their revisions in one transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from yrnode.model.blocks import BlockKind
from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import GroupLayout
from yrnode.model.message import Message
from yrnode.model.revision import RolloutState
from yrnode.policy.cluster.operator_requests import get_group_record, is_stopped
from yrnode.policy.components.cached_blocks import MAX_KINDS, find_collision
from yrnode.policy.revisions.key_collisions import find_key_collisions, list_block_changes, may_share_keys


def get_group_rollout(name: str, facts: Facts) -> RolloutState:
    record = get_group_record(name, facts)
    return record.rollout if record else RolloutState()


@derive_once
def list_active_groups(facts: Facts) -> dict[str, GroupLayout]:
    """Return the groups that hold their ports and devices: they have started, and were not stopped since."""
    return {
        name: layout
        for name, layout in facts.group_layouts.items()
        if (state := get_group_rollout(name, facts)).revision
        and not state.follows_current
        and not is_stopped(name, facts)
    }


def list_groups_on(nodes: Iterable[str], facts: Facts) -> list[str]:
    """Return the groups that have one of these nodes, in the order of their layouts."""
    by_node = _index_groups(facts)
    names = {name for node in nodes for name in by_node.get(node, ())}
    return sorted(names, key=_number_groups(facts).__getitem__)


@derive_once
def _index_groups(facts: Facts) -> dict[str, list[str]]:
    return group_pairs((node, name) for name, layout in facts.group_layouts.items() for node in layout.nodes)


@derive_once
def _number_groups(facts: Facts) -> dict[str, int]:
    return {name: number for number, name in enumerate(facts.group_layouts)}


def find_joined_groups(first: str, get_next: Callable[[str], str], facts: Facts) -> dict[str, str]:
    """Return the groups that change together with the first one, and why. `get_next`: the revision for a group."""
    joined: dict[str, str] = {}
    others = dict(list_active_groups(facts))
    others.pop(first, None)
    unvisited = [first]
    while unvisited and others:
        reasons = _find_reasons(unvisited.pop(), others, get_next, facts)
        for other in sorted(reasons, key=_number_groups(facts).__getitem__):
            joined[other] = reasons[other]
            unvisited.append(other)
            del others[other]
    return joined


def _find_reasons(
    name: str, others: Mapping[str, GroupLayout], get_next: Callable[[str], str], facts: Facts
) -> dict[str, str]:
    """Return why some of the others cannot go on as they are when this group changes. Later reasons override."""
    old = facts.group_layouts[name]
    new = facts.revisions.get_layout(get_next(name), name)
    if new is None:
        return {}
    reasons = {}
    if settings := describe_block_change(name, old, get_next(name), facts):
        users = (other for other, theirs in others.items() if theirs.is_cache or theirs.block_format)
        reasons = dict.fromkeys(
            users,
            Message(
                "the cached blocks are not valid after {} changes {}", "{} 修改 {} 后缓存块将失效", name, settings
            ),
        )
    for other in list_groups_on(new.nodes, facts):
        if other in others and (overlap := new.find_overlap(others[other])):
            reasons[other] = Message("{} needs its {}", "{} 需要其 {}", name, overlap)
    if _changes(facts, name, get_next(name)):
        for other in (others.keys() & old.peer_set) | (others.keys() & new.peer_set):
            if _must_change_together(name, other, get_next, facts):
                reasons[other] = Message("it is the peer of {}", "它是 {} 的对端", name)
    return reasons | {
        other: Message("it restarts with {}", "它随 {} 一同重启", name)
        for other in old.coupled_groups
        if other in others
    }


def _must_change_together(name: str, peer: str, get_next: Callable[[str], str], facts: Facts) -> bool:
    """Whether a group and its peer must change their revisions in one transaction.

    Without replicas, that is one outage instead of two. With them it is needed only if their blocks change.
    """
    if not _changes(facts, peer, get_next(peer)):
        return False
    if name not in facts.router_layout.replicas and peer not in facts.router_layout.replicas:
        return True
    return _changes_transfer(facts, name, get_next(name)) or _changes_transfer(facts, peer, get_next(peer))


@derive_once
def _changes(facts: Facts, name: str, revision: str) -> bool:
    return facts.revisions.is_different(name, get_group_rollout(name, facts).revision, revision)


@derive_once
def _changes_transfer(facts: Facts, name: str, revision: str) -> bool:
    new = facts.revisions.get_layout(revision, name)
    return new is not None and new.transfer_format != facts.group_layouts[name].transfer_format


def describe_block_change(name: str, old: GroupLayout | None, revision: str, facts: Facts) -> str:
    """Return the settings because of which a group needs an empty cache for `revision`, or an empty string."""
    new = facts.revisions.get_layout(revision, name)
    if old is None or new is None or not new.block_format or old.block_format == new.block_format:
        return ""
    if not old.block_format:
        # A record that 0.1.0 has stored does not list what its group has left in the cache.
        is_first_user = not any(layout.block_format for layout in list_active_groups(facts).values())
        may_find_unlisted = is_first_user and new.block_kind.may_share_keys(BlockKind())
        return "its use of the cache" if may_find_unlisted or find_collision(name, revision, facts) else ""
    if not may_share_keys(old, new) and not find_collision(name, revision, facts):
        return ""
    return ", ".join(list_block_changes(old, new))


def needs_new_seed(name: str, revision: str, facts: Facts) -> bool:
    """Whether the group could find wrong blocks in the revision, and another hash seed would prevent that."""
    if collision := find_collision(name, revision, facts):
        return bool(collision.kind.hash_seed)
    record = get_group_record(name, facts)
    layout = facts.revisions.get_layout(revision, name)
    if record is None or layout is None:
        return False
    # A full record merges kinds into one that collides with all of their seed, perhaps in the middle of a rollout.
    return sum(kind.hash_seed == layout.hash_seed for kind in record.left_blocks) >= MAX_KINDS // 2


def find_shared_keys(name: str, facts: Facts) -> dict[str, list[str]]:
    """Return the groups whose keys this one begins to share in the current revision although their blocks differ,
    each with the differing settings. An empty cache does not help then. A peer differs by design."""
    layouts = facts.revisions.rendered[facts.revisions.current].layouts
    own = layouts.get(name)
    if own is None or name not in facts.group_layouts:
        return {}
    if not own.key_name or own.block_format == facts.group_layouts[name].block_format:
        return {}
    return {
        other: settings
        for other, settings in find_key_collisions(name, layouts).items()
        if other not in own.peers and layouts[other].key_name == own.key_name
    }
