"""Find the groups whose model has changed at its path since they stored blocks.

A `chmod` looks the same, so this only leads to a warning or a new hash seed, and never delays a start. Each group is
compared with the copy on its own first node, because that of an added replica is newer than the blocks of the others.
"""

from __future__ import annotations

from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.layout import GroupLayout
from yrnode.policy.components.cached_blocks import list_read_times
from yrnode.policy.revisions.joined_groups import get_group_rollout, list_active_groups


def list_examined_groups(facts: Facts) -> dict[str, str]:
    """Return the revision of each user of the cache whose first node this is."""
    names = (name for name, layout in _list_used_layouts(facts).items() if layout.nodes[0] == facts.node_name)
    return {name: get_group_rollout(name, facts).revision for name in names}


@derive_once
def collect_change_times(facts: Facts) -> dict[str, float]:
    """Return by group when the model of its record was last changed, if its first node has reported that."""
    times = {}
    for name, layout in _list_used_layouts(facts).items():
        node = facts.cluster.nodes.get(layout.nodes[0])
        reported = node.health.revisions.used_weights_changed_at if node else {}
        if changed_at := facts.revisions.used_weights_changed_at.get(name) or reported.get(name):
            times[name] = changed_at
    return times


def reads_changed_weights(name: str, revision: str, facts: Facts) -> bool:
    """Whether the group has read files that are newer than its blocks, or will do so to run the revision."""
    layout = facts.revisions.get_layout(revision, name)
    if layout is None or not _has_older_blocks(layout, facts):
        return False
    running = get_group_rollout(name, facts).revision
    if name not in list_active_groups(facts) or facts.revisions.is_different(name, running, revision):
        return True
    changed_at = collect_change_times(facts).get(name, 0.0)
    read_times = list_read_times(name, layout.block_kind, facts)
    return bool(read_times) and min(read_times) < changed_at <= max(read_times)


def list_weights_warnings(name: str, revision: str, facts: Facts) -> list[str]:
    """Return a warning if a start of the group with the revision could find the blocks of overwritten weights."""
    layout = facts.revisions.get_layout(revision, name)
    if layout is None or not _has_older_blocks(layout, facts):
        return []
    cure = "stop the groups of that model, run yrnode restart cache, and start them"
    if not layout.has_fixed_seed:
        cure = f"run yrnode apply while {name} is stopped, start it, and roll out the other groups"
    problem = f"files of the model of {name} are newer than its cached blocks"
    return [f"{problem}; if the weights changed, a start can lead to wrong responses: {cure}"]


def _has_older_blocks(layout: GroupLayout, facts: Facts) -> bool:
    return layout.block_kind.digest in _list_outdated_digests(facts)


@derive_once
def _list_outdated_digests(facts: Facts) -> set[str]:
    layouts = _list_used_layouts(facts)
    return {
        layouts[name].block_kind.digest
        for name, changed_at in collect_change_times(facts).items()
        if any(read_at < changed_at for read_at in list_read_times(name, layouts[name].block_kind, facts))
    }


@derive_once
def _list_used_layouts(facts: Facts) -> dict[str, GroupLayout]:
    """Return for each user of the cache the layout that it runs, or ran before its stop."""
    return {
        name: layout
        for name in facts.group_layouts
        if (layout := facts.revisions.get_layout(get_group_rollout(name, facts).revision, name))
        and layout.block_format
    }
