"""The daemon's part of `yrnode reload` and of SIGHUP: compare its cluster file with the current revision.

As in 1140e47, this changes nothing and needs no etcd. Unlike `apply --dry-run`, it accepts changes of fixed keys.
"""

import asyncio
import logging
import os
from collections import defaultdict
from dataclasses import replace
from typing import Any

from typing_extensions import TypedDict

from yrnode.compat.deprecated.reload_command import format_comparison
from yrnode.config.diff import diff_clusters
from yrnode.config.fixed_keys import list_fixed_changes
from yrnode.config.hash_seeds import assign_hash_seeds
from yrnode.config.load import read_cluster_file
from yrnode.model.errors import UsageError
from yrnode.node import background
from yrnode.node.container.contract import is_child_of_init
from yrnode.node.revisions.library import RevisionLibrary
from yrnode.node.revisions.rendering import LoadedRevision, render_layouts
from yrnode.process.systemd_job import find_own_unit
from yrnode.util.threads import Lane

log = logging.getLogger("yrnode.run")

REQUEST = "reload"
_LANE = Lane()
_LOG_TASKS: set[asyncio.Task[None]] = set()


class ChangedKeyJson(TypedDict):
    key: str
    old: Any
    new: Any


class ManagerJson(TypedDict):
    by: str
    pid: int
    unit: str
    user: bool


class ReloadJson(TypedDict):
    file: str
    node: str
    changed: list[ChangedKeyJson]
    components: dict[str, list[str]]
    groups: list[str]
    stranded: list[str]
    runs: ManagerJson


async def compare_file(library: RevisionLibrary) -> ReloadJson:
    """Return the answer to `POST /control/reload`. UsageError if the file is invalid."""
    return await _LANE.run(_compare_file, library)


def handle_sighup(library: RevisionLibrary) -> None:
    """Write the comparison to the log, unless an earlier signal still waits for it."""
    if not _LOG_TASKS:
        background.run_in_background(_LOG_TASKS, "reload", _log_comparison(library))


async def _log_comparison(library: RevisionLibrary) -> None:
    try:
        for line in format_comparison(await compare_file(library)):
            log.info("reload: %s", line)
    except UsageError as e:
        for line in e.lines:
            log.warning("reload: %s", line)


def _compare_file(library: RevisionLibrary) -> ReloadJson:
    renderer = library.renderer
    old = library.current
    own = replace(old.revision, text=read_cluster_file(renderer.file).text)
    cluster = renderer.parse_text(renderer.mark_reading(own, [old.revision.id], renderer.file), renderer.file)
    # `state_dir` as it is written: the loaded revision has the one in use.
    written = renderer.parse_text(old.revision, renderer.file)
    revision = old.revision
    if library.has_edited_scripts(cluster):
        revision = replace(revision, scripts_changed_in=revision.number + 1)
    new = LoadedRevision(revision, renderer.keep_state_dir(assign_hash_seeds(cluster, revision.hash_seeds)))
    # Both with the new fixed and live keys, whose changes no rollout carries out.
    before = render_layouts(old, new)
    after = render_layouts(new, new)
    all_targets = dict.fromkeys((*before.layouts, *after.layouts, *before.targets, *after.targets))
    targets = [name for name in all_targets if before.digests.get(name) != after.digests.get(name)]
    components: defaultdict[str, dict[str, None]] = defaultdict(dict)
    for target in filter(None, (rendered.targets.get(name) for name in targets for rendered in (before, after))):
        for name, nodes in target.component_nodes.items():
            for node in nodes:
                components[node][name] = None
    return {
        "file": renderer.file,
        "node": renderer.node,
        "changed": [{"key": c.key, "old": c.old_value, "new": c.new_value} for c in diff_clusters(written, cluster)],
        "components": {node: list(names) for node, names in components.items()},
        "groups": [name for name in targets if name in written.groups or name in cluster.groups],
        "stranded": list_fixed_changes(written, cluster),
        "runs": _describe_manager(),
    }


def _describe_manager() -> ManagerJson:
    """Describe what starts the next daemon, and which process takes SIGUSR1."""
    if unit := find_own_unit():
        return {"by": "systemd", "pid": os.getpid(), "unit": unit.name, "user": unit.user_manager}
    manager, pid = ("init", os.getppid()) if is_child_of_init() else ("", os.getpid())
    return {"by": manager, "pid": pid, "unit": "", "user": False}
