"""What the revisions of the cluster file mean on this node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.revision import ConfigChange, RevisionCheck, RolloutState
from yrnode.model.spec import CheckLimits, ComponentSpec


@dataclass(frozen=True)
class RestartSettings:
    """The values of `restarts` and `network` in the cluster file."""

    max_delay_s: float = 60.0
    group_max_delay_s: float = 600.0
    restart_limit: int | None = None
    network_timeout_s: float = 45.0
    recovery_timeout_s: float = 90.0


@dataclass(frozen=True)
class RenderedRevision:
    """`specs`: the components of this node. `nodes`: the one that stores the first revision is first.

    By target: `digests`, equal if the processes are; `changes`, from this revision to the current one;
    `component_nodes`, the nodes of each of its components. `error`: why ranks and router cannot start from it here.
    """

    specs: tuple[ComponentSpec, ...]
    nodes: tuple[str, ...]
    layouts: Mapping[str, GroupLayout]
    digests: Mapping[str, str]
    router: RouterLayout = field(default_factory=RouterLayout)
    changes: Mapping[str, tuple[ConfigChange, ...]] = field(default_factory=dict)
    component_nodes: Mapping[str, Mapping[str, tuple[str, ...]]] = field(default_factory=dict)
    settings: RestartSettings = RestartSettings()
    error: str = ""
    needed_by: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """By service, on any node: the groups that wait for it."""

    def list_specs(self, target: str) -> list[ComponentSpec]:
        return [spec for spec in self.specs if spec.rollout_target == target]

    def list_nodes(self, component: str) -> tuple[str, ...]:
        """The nodes of etcd or the router."""
        return self.component_nodes.get(component, {}).get(component, ())


@dataclass(frozen=True)
class RevisionView:
    """The revisions as this node knows them.

    `is_provisional`: `current` is only this node's file, because it has not read a revision from etcd yet.
    By ID: `rendered`; `unavailable`, why a revision cannot be rendered.
    By target: `assigned`, the revision that it should run; `installed`, the one that its components here have;
    `rollouts`, for etcd and the router. Those of groups are in their records.
    By component and check: `check_limits`, those that act.
    """

    current: str = ""
    is_provisional: bool = False
    rendered: Mapping[str, RenderedRevision] = field(default_factory=dict)
    unavailable: Mapping[str, str] = field(default_factory=dict)
    assigned: Mapping[str, str] = field(default_factory=dict)
    installed: Mapping[str, str] = field(default_factory=dict)
    rollouts: Mapping[str, RolloutState] = field(default_factory=dict)
    check: RevisionCheck = field(default_factory=RevisionCheck)
    has_unapplied_file: bool = False
    former_groups: frozenset[str] = frozenset()
    """Groups that this node has left. An etcd that is restored from a copy may name it as their node again."""
    check_limits: Mapping[str, Mapping[str, CheckLimits]] = field(default_factory=dict)

    def get_layout(self, revision: str, group: str) -> GroupLayout | None:
        return self.rendered[revision].layouts.get(group) if revision in self.rendered else None

    def is_outdated(self, target: str) -> bool:
        """Whether its components here have to stop before they get the assigned revision."""
        return self.installed.get(target) != self.assigned.get(target)

    def is_different(self, target: str, one: str, other: str) -> bool:
        """Whether the processes of the target differ between two revisions, or may differ."""
        if one in self.rendered and other in self.rendered:
            return self.rendered[one].digests.get(target) != self.rendered[other].digests.get(target)
        return one != other
