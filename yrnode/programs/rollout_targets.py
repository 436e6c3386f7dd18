"""The targets of all programs in one revision, the digests of their settings, and their changes."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from yrnode.config.cluster import Cluster
from yrnode.config.diff import diff_settings
from yrnode.model.layout import GroupLayout
from yrnode.model.rendered import name_process_digest
from yrnode.model.revision import ConfigChange
from yrnode.policy.group.coupling import resolve_coupled_groups
from yrnode.programs.base.rollout_rules import Settings, TargetSettings
from yrnode.programs.registry import PROGRAMS

_DIGEST_LENGTH = 12


@dataclass(frozen=True)
class RevisionSettings:
    """The settings of all targets of one revision."""

    by_target: Mapping[str, TargetSettings]
    scripts: Settings
    """The settings of `env_from`, which several targets share."""

    def compute_digests(self) -> dict[str, str]:
        """Return a digest of the settings of each target that runs in this revision."""
        digests = {}
        for name, settings in self.by_target.items():
            if not settings.values:
                continue
            values = {
                **settings.values,
                **settings.resolved,
                **(self.scripts if settings.target.uses_scripts else {}),
            }
            digests[name] = _compute_digest(values)
            digests |= {key: _compute_digest(part) for key, part in settings.parts.items()}
            if settings.live_keys:
                fixed = {key: value for key, value in values.items() if key not in settings.live_keys}
                digests[name_process_digest(name)] = _compute_digest(fixed)
        return digests

    def list_changes(self, name: str, later: RevisionSettings) -> tuple[ConfigChange, ...]:
        old = self.by_target[name].values if name in self.by_target else {}
        new = later.by_target[name].values if name in later.by_target else {}
        changes = diff_settings(old, new)
        if old and new and self.by_target[name].target.uses_scripts:
            changes += diff_settings(self.scripts, later.scripts)
        # A node without settings of its own is left out. The ranks show that it joins or leaves a group.
        return tuple(c for c in changes if (c.old_value or c.new_value) != {"env": {}, "nic": None})


def select_revision_settings(cluster: Cluster, nodes: tuple[str, ...], scripts_changed_in: int) -> RevisionSettings:
    """Select the settings of each rollout target. `nodes`: the active ones of the current revision."""
    by_target: dict[str, TargetSettings] = {}
    for program in PROGRAMS.values():
        by_target |= program.rollout.describe_targets(cluster, nodes)
    scripts: dict[str, object] = {"env_from": list(_list_entries(cluster))}
    if cluster.env_from and scripts_changed_in:
        scripts["env_from, last edited for revision"] = scripts_changed_in
    return RevisionSettings(by_target, scripts)


def _list_entries(cluster: Cluster) -> Iterator[str | dict[str, str]]:
    """Yield the entries of `env_from`. Each command is one, because a digest ignores the order in a mapping."""
    for source in cluster.env_from:
        if isinstance(source, dict):
            yield from ({name: command} for name, command in source.items())
        else:
            yield str(source)


def build_group_layouts(
    cluster: Cluster, nodes: tuple[str, ...], current: Cluster, digests: Mapping[str, str]
) -> dict[str, GroupLayout]:
    """Build the layouts of all groups.

    The serving groups are first. `restart_with` is that of the current revision.
    """
    coupled = resolve_coupled_groups({name: g.restart_with for name, g in (cluster.groups | current.groups).items()})
    return {
        name: replace(layout, config_digest=digests[name], coupled_groups=coupled.get(name, ()))
        for program in reversed(PROGRAMS.values())
        for name, layout in program.rollout.build_layouts(cluster, nodes).items()
    }


def _compute_digest(settings: Settings) -> str:
    text = json.dumps(settings, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]
