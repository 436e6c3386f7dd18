"""What the revisions of the cluster file mean on this node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from yrnode.model.group import GroupRecord
from yrnode.model.layout import RELAY, ROUTER, GroupLayout, RouterLayout
from yrnode.model.lifecycle import Tier
from yrnode.model.message import Message
from yrnode.model.replacement import Replacement, Replacements, SpareSettings
from yrnode.model.revision import ConfigChange, ImageStage, RevisionCheck, RolloutState, name_revision
from yrnode.model.rollout_target import RolloutTarget, StatePlace
from yrnode.model.spec import CheckLimits, ComponentSpec


@dataclass(frozen=True)
class RestartSettings:
    """The values of `restarts` and `network` in the cluster file."""

    max_delay_s: float = 60.0
    group_max_delay_s: float = 600.0
    restart_limit: int | None = None
    network_timeout_s: float = 45.0
    recovery_timeout_s: float = 90.0
    only_exits: bool = False


def name_process_digest(target: str) -> str:
    """Return the key of the digest that leaves out what can change without a restart."""
    return f"{target} process"


RELAY_DIGEST = f"{ROUTER} {RELAY}"
"""The key of the digest of the relay alone."""
LISTENER_DIGEST = f"{ROUTER} listener"
"""The key of the digest of what a relay and its successor must have in common."""


@dataclass(frozen=True)
class RenderedRevision:
    """One revision as this node would run it, with the fixed and live keys of the current one."""

    specs: tuple[ComponentSpec, ...]
    """The components of this node."""
    nodes: tuple[str, ...]
    """The one that stores the first revision is first."""
    layouts: Mapping[str, GroupLayout]
    digests: Mapping[str, str]
    """A digest of each target. It is equal in two revisions if the target's processes are."""
    router: RouterLayout = field(default_factory=RouterLayout)
    changes: Mapping[str, tuple[ConfigChange, ...]] = field(default_factory=dict)
    """The changes of each target from this revision to the current one."""
    targets: Mapping[str, RolloutTarget] = field(default_factory=dict)
    settings: RestartSettings = RestartSettings()
    etcd_nodes: tuple[str, ...] = ()
    """`etcd.nodes` as this revision has it. The value in the current one applies to all."""
    is_etcd_open: bool = False
    """Every host in the network can write to etcd, and the file does not state that this is intended."""
    is_entry_open: bool = False
    """The router's entry is open to lock out no client, and the file does not state that this is intended."""
    has_open_ports: bool = False
    """The inner ports have no filter, and the file does not state that this is intended."""
    has_bare_proxy: bool = False
    api_keys: Mapping[str, tuple[str, ...]] = field(default_factory=dict, repr=False)
    """By group: the keys that its clients may send. Known only on a relay's node, and only without an `error`."""
    key_digests: Mapping[str, str] = field(default_factory=dict)
    """See `Revision`."""
    lacking_keys: Mapping[str, str] = field(default_factory=dict)
    """By group: why it cannot start from this revision here, if this node has never had its API keys."""
    generated_key_file: str = ""
    """Where this node has the generated key, if a group uses it."""
    is_guarded: bool = False
    """A relay checks the API keys of the clients."""
    shares_prefix_cache: bool = False
    has_certificates: bool = False
    """Commands such as `yrnode logs` reach the other nodes with them."""
    is_secured: bool = False
    is_filtered: bool = False
    error: str = ""
    """Why the targets that use the scripts of `env_from` cannot start from it here."""
    spares: SpareSettings = field(default_factory=SpareSettings)
    replacements: tuple[Replacement, ...] = ()
    """The replacements that apply to this revision. All other fields have their result."""
    image: str = ""
    """The image of the nodes' containers, if the file names one."""

    @cached_property
    def needed_by(self) -> Mapping[str, tuple[str, ...]]:
        """The groups that wait for each service."""
        return {name: target.needed_by for name, target in self.targets.items() if target.needed_by}

    @property
    def problem(self) -> str:
        """Why this node rejects it as a new revision, or an empty string."""
        return self.error or next(iter(self.lacking_keys.values()), "")

    def list_specs(self, target: str) -> list[ComponentSpec]:
        return [spec for spec in self.specs if spec.rollout_target == target]

    def list_nodes(self, target: str) -> tuple[str, ...]:
        """Return the nodes of a target that is not a group."""
        return self.targets[target].component_nodes[target] if target in self.targets else ()


@dataclass(frozen=True)
class RevisionView:
    """The revisions as this node knows them. All revisions are given by their ID."""

    current: str = ""
    is_provisional: bool = False
    """`current` is only this node's file, because it has not read a revision from etcd yet."""
    rendered: Mapping[str, RenderedRevision] = field(default_factory=dict)
    unavailable: Mapping[str, str] = field(default_factory=dict)
    """Why a revision cannot be rendered."""
    assigned: Mapping[str, str] = field(default_factory=dict)
    """By target: the revision that it should run."""
    router_revision: str = ""
    """That of this node's router, or else of another node's."""
    installed: Mapping[str, str] = field(default_factory=dict)
    """By target: the revision that its components here have."""
    rollouts: Mapping[str, RolloutState] = field(default_factory=dict)
    """The state of each target that is not a group. Those of groups are in their records."""
    check: RevisionCheck = field(default_factory=RevisionCheck)
    has_unapplied_file: bool = False
    has_outdated_file: bool = False
    """This node's cluster file is an earlier revision, or cannot be read."""
    former_groups: Mapping[str, GroupRecord] = field(default_factory=dict)
    """The last records of the groups that this node has left. A restored etcd may name it as their node again."""
    check_limits: Mapping[str, Mapping[str, CheckLimits]] = field(default_factory=dict)
    """By component and check: the limits that act."""
    replacements: Replacements = field(default_factory=Replacements)
    """The replacements with which the revisions are rendered."""
    own_image: str = ""
    """The image of this node's container, if `yrnode deploy` has created that."""
    own_image_id: str = ""
    """Hosts that have built the same image themselves differ in it."""
    image_stage: ImageStage = ImageStage.FINAL
    replaced_mounts: str = ""
    """See `RevisionReport`."""
    used_weights_changed_at: Mapping[str, float] = field(default_factory=dict)
    """See `RevisionReport`."""
    rollback_weights_changed_at: Mapping[str, float] = field(default_factory=dict)
    """See `RevisionReport`."""
    source_keys: Mapping[str, str] = field(default_factory=dict)
    """See `RevisionReport`."""

    @property
    def current_image(self) -> str:
        return self.rendered[self.current].image if self.current in self.rendered else ""

    @property
    def spares(self) -> SpareSettings:
        return self.rendered[self.current].spares if self.current in self.rendered else SpareSettings()

    @cached_property
    def targets(self) -> Mapping[str, RolloutTarget]:
        """The targets of all rendered revisions. The description in the current one takes precedence."""
        current = [self.rendered[self.current]] if self.current in self.rendered else []
        return {name: t for each in (*current, *self.rendered.values(), *current) for name, t in each.targets.items()}

    @cached_property
    def component_targets(self) -> Mapping[str, RolloutTarget]:
        """The targets that are no groups."""
        return {name: t for name, t in self.targets.items() if t.state_place is not StatePlace.GROUP_RECORD}

    @property
    def of_router(self) -> RenderedRevision | None:
        """The revision that the router runs, or the current one until that is loaded."""
        return self.rendered.get(self.router_revision) or self.rendered.get(self.current)

    def has_tier(self, target: str, tier: Tier) -> bool:
        return target in self.targets and self.targets[target].tier is tier

    def get_router_layout(self, revision: str) -> RouterLayout | None:
        return self.rendered[revision].router if revision in self.rendered else None

    @property
    def has_router_on_each_node(self) -> bool:
        """Whether the cluster file has `router.nodes`, so that each router has a revision of its own."""
        return ROUTER in self.targets and self.targets[ROUTER].is_node_by_node

    def needs_restart(self, target: str, one: str, other: str) -> bool:
        """Whether a process of the target has to be replaced between two revisions."""
        key = name_process_digest(target)
        has_live_keys = one in self.rendered and key in self.rendered[one].digests
        return self.is_different(key if has_live_keys else target, one, other)

    def keeps_relay(self, one: str, other: str) -> bool:
        """Whether a relay goes on while its router changes between two revisions."""
        return self._keeps_part(RELAY_DIGEST, one, other)

    def keeps_listener(self, one: str, other: str) -> bool:
        """Whether the relay of the other revision can take over the listening socket."""
        return self._keeps_part(LISTENER_DIGEST, one, other)

    def _keeps_part(self, key: str, one: str, other: str) -> bool:
        return one in self.rendered and key in self.rendered[one].digests and not self.is_different(key, one, other)

    def must_replace(self, spec: ComponentSpec, early_revision: str = "") -> bool:
        """Whether the component needs another process before its target gets the assigned revision."""
        target = spec.rollout_target
        running = early_revision or self.installed.get(target, "")
        assigned = self.assigned.get(target, "")
        if spec.tier is not Tier.RELAY or running == assigned:
            return running != assigned
        return not (self.keeps_relay(running, assigned) and self.rendered[assigned].list_specs(target))

    def get_api_key(self, group: str) -> str:
        """Return the first key of the revision that the group runs, or an empty string."""
        running = self.rendered.get(self.assigned.get(group, ""))
        return next(iter(running.api_keys.get(group, ())), "") if running else ""

    def get_key_digests(self, revision: str) -> Mapping[str, str]:
        return self.rendered[revision].key_digests if revision in self.rendered else {}

    def get_layout(self, revision: str, group: str) -> GroupLayout | None:
        return self.rendered[revision].layouts.get(group) if revision in self.rendered else None

    def describe_unavailable(self, revision: str) -> str:
        return self.unavailable.get(revision, Message("not loaded yet", "尚未加载"))

    def describe_wrong_image(self, image: str) -> str:
        """Return how a node's image differs from the current one. Empty also if one of them is not known."""
        if not self.current_image or image in ("", self.current_image):
            return ""
        return Message(
            "has the image {}, but {} has {}",
            "的镜像为 {}，而{} 要求 {}",
            image,
            name_revision(self.current),
            self.current_image,
        )

    def is_outdated(self, target: str) -> bool:
        """Whether its components here have to stop before they get the assigned revision."""
        return self.installed.get(target) != self.assigned.get(target)

    def has_served(self, target: str, state: RolloutState) -> bool:
        """Whether the target has been ready with its revision, or with one that has the same settings for it."""
        return bool(state.last_served) and not self.is_different(target, state.last_served, state.revision)

    def is_different(self, target: str, one: str, other: str) -> bool:
        """Whether the processes of the target differ between two revisions, or may differ."""
        if one in self.rendered and other in self.rendered:
            return self.rendered[one].digests.get(target) != self.rendered[other].digests.get(target)
        return one != other
