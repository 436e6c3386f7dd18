"""Give a new revision the hash seeds with which its rollout needs no empty cache."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from yrnode.config.stored_values import assign_hash_seeds
from yrnode.model.grouping import group_pairs
from yrnode.model.limits import END
from yrnode.model.rendered import RenderedRevision
from yrnode.model.revision import RevisionCheck
from yrnode.model.snapshot import Snapshot
from yrnode.node.revisions.rendering import LoadedRevision, render_layouts
from yrnode.node.revisions.validation import get_models, read_change_times
from yrnode.policy.components.cached_blocks import collect_weights_times
from yrnode.policy.revisions import joined_groups as policy
from yrnode.policy.revisions.changed_weights import collect_change_times, list_examined_groups, reads_changed_weights
from yrnode.programs.vllm.spec.hash_seeds import SeedSource, choose_hash_seeds, has_overriding_program
from yrnode.util import threads

WEIGHTS_TIMEOUT_S = 5.0


def add_hash_seeds(new: LoadedRevision, loaded: Mapping[str, LoadedRevision], snapshot: Snapshot) -> LoadedRevision:
    """Return the revision with its seeds. `loaded`: the revisions in use, by ID. Blocks."""
    current = loaded[snapshot.revisions.current]
    if has_overriding_program(new.cluster, current.engine_env):
        return new
    active = policy.list_active_groups(snapshot)
    by_revision = group_pairs((policy.get_group_rollout(name, snapshot).revision, name) for name in active)
    running = [SeedSource(loaded[used].cluster, names) for used, names in by_revision.items() if used in loaded]
    draft = _assign_seeds(new, choose_hash_seeds(new.cluster, new.revision.id, current.cluster, running))
    colliding = _list_colliding_groups(draft, loaded, _refresh_change_times(loaded, snapshot))
    return _assign_seeds(new, choose_hash_seeds(new.cluster, new.revision.id, current.cluster, running, colliding))


def _assign_seeds(new: LoadedRevision, seeds: Mapping[str, int]) -> LoadedRevision:
    revision = replace(new.revision, hash_seeds=seeds)
    return replace(new, revision=revision, cluster=assign_hash_seeds(new.cluster, seeds))


def _refresh_change_times(loaded: Mapping[str, LoadedRevision], snapshot: Snapshot) -> Snapshot:
    """Read again when the weights were changed, which may have happened since this node's last periodic check."""
    models = get_models(list_examined_groups(snapshot), loaded)
    times = {**snapshot.revisions.used_weights_changed_at, **_read_local_times(models)}
    return replace(snapshot, revisions=replace(snapshot.revisions, used_weights_changed_at=times))


def _read_local_times(models: Mapping[str, str]) -> dict[str, float]:
    return threads.call_with_timeout(lambda: read_change_times(models), WEIGHTS_TIMEOUT_S) or {}


def _list_colliding_groups(
    draft: LoadedRevision, loaded: Mapping[str, LoadedRevision], snapshot: Snapshot
) -> list[str]:
    """Return the groups that could find wrong blocks with the seeds of the draft, but not with a new one."""
    revision = draft.revision.id
    rendered = render_layouts(draft, draft)
    models = {name: draft.cluster.groups[name].model for name in _list_new_readers(rendered, snapshot)}
    check = RevisionCheck(revision, weights_changed_at=_estimate_change_times(models, loaded, snapshot))
    revisions = replace(snapshot.revisions, rendered={**snapshot.revisions.rendered, revision: rendered}, check=check)
    after = replace(snapshot, revisions=revisions)
    colliding = [name for name in models if policy.needs_new_seed(name, revision, after)]
    return colliding + [name for name in rendered.layouts if reads_changed_weights(name, revision, after)]


def _list_new_readers(new: RenderedRevision, snapshot: Snapshot) -> list[str]:
    """Return the groups that get other blocks. A replica that is added to running ones does not count."""
    active = policy.list_active_groups(snapshot)
    running = {layout.block_kind for layout in active.values()}
    names = []
    for name, layout in new.layouts.items():
        has_run = name in active or policy.get_group_rollout(name, snapshot).good
        old = snapshot.group_layouts.get(name) if has_run else None
        is_known = layout.block_kind == old.block_kind if old else layout.block_kind in running
        if layout.block_format and not is_known:
            names.append(name)
    return names


def _estimate_change_times(
    models: Mapping[str, str], loaded: Mapping[str, LoadedRevision], snapshot: Snapshot
) -> dict[str, float]:
    """Return by group when its model was last changed. The other nodes have only read current and used ones."""
    current = loaded[snapshot.revisions.current]
    local = _read_local_times(models)
    used_times = collect_change_times(snapshot)
    used_models = get_models({name: policy.get_group_rollout(name, snapshot).revision for name in used_times}, loaded)
    by_model = group_pairs((model, used_times[name]) for name, model in used_models.items())
    reported = collect_weights_times(snapshot, current.revision.id)
    times = {}
    for name, model in models.items():
        if name in current.cluster.groups and current.cluster.groups[name].model == model:
            times[name] = max(local.get(name, 0.0), reported.get(name, 0.0))
        else:
            # Weights that no node has examined may have changed at any time.
            times[name] = local.get(name, max(by_model.get(model, [END])))
    return times
