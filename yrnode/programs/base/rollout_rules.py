"""What a change of the cluster file means for a program."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.model.flag_check import FlagCheck
from yrnode.model.layout import GroupLayout
from yrnode.model.rollout_target import RolloutTarget
from yrnode.model.spec import ComponentSpec

Settings = Mapping[str, Any]
"""Values by key of the cluster file, or by the name of a derived value."""


@dataclass(frozen=True)
class TargetSettings:
    """The settings that determine the processes of a target. A rollout is pending while their digest differs."""

    target: RolloutTarget
    values: Settings
    """Their differences are shown. Empty if the revision runs the target nowhere."""
    resolved: Settings = field(default_factory=dict)
    """They replace values in the digest, so that two ways to write the same processes have the same one."""
    live_keys: tuple[str, ...] = ()
    """A rollout that changes only these keeps the process."""
    parts: Mapping[str, Settings] = field(default_factory=dict)
    """By the key of a further digest: what determines a component that may outlive a change of the others."""


@dataclass(frozen=True)
class RolloutRules:
    """The functions get a revision with the fixed keys of the current one, and the current one's active nodes."""

    describe_targets: Callable[[Cluster, tuple[str, ...]], dict[str, TargetSettings]]
    build_layouts: Callable[[Cluster, tuple[str, ...]], dict[str, GroupLayout]] = lambda *_: {}
    """Builds the layouts of its groups, without digests and coupled groups."""
    check_flags: Callable[[ComponentSpec, ComponentSpec | None], FlagCheck] | None = None
    """Lets the program parse a new command line. It also gets a running member of the group. Blocks."""
    copy_settings: Callable[[Cluster, Cluster], Cluster] | None = None
    """Copies its settings from the first revision into the second. Only for a program that also runs on nodes that
    its revision lacks."""
