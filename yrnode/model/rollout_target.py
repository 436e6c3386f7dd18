"""What a rollout changes as a whole, and how far it has come. Each program describes its own targets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

from yrnode.model.lifecycle import Tier
from yrnode.model.revision import ConfigChange, RolloutState

GENERATED_KEY_SETTING = "generated API key"
"""The setting of the targets that get `Revision.generated_key`. Its value is never the key."""
HANDOFF_SETTING = "handoff through the relay"
"""A derived setting of `kind: relay` and of its prefill and decode groups."""


class StatePlace(Enum):
    """Where a target's `RolloutState` is kept."""

    GROUP_RECORD = auto()
    EVERY_NODE = auto()
    """In `state_dir`, also while no node runs the target. So it starts on a node only with a rollout."""
    OWN_NODES = auto()
    """In `state_dir` of the nodes that run it. So it starts on a further node with `apply`, as a new group does."""


@dataclass(frozen=True, kw_only=True)
class RolloutTarget:
    """A target as one revision has it. One that is no group has a component of the same name."""

    tier: Tier
    """Its place in the order of a rollout."""
    component_nodes: Mapping[str, tuple[str, ...]]
    state_place: StatePlace
    is_node_by_node: bool = False
    """Each of its nodes is a step of the rollout."""
    needs_quorum: bool = False
    """A node may restart it only while it is ready on all others."""
    uses_scripts: bool = False
    """Its processes get the environment of `env_from`."""
    needed_by: tuple[str, ...] = ()
    """The groups that start only when it is ready on all its nodes."""


class RolloutProgress(str, Enum):
    """How far a target has come with the revision that it should run."""

    REQUESTED = "requested"  # a rollout waits for its drain
    STARTING = "starting"
    READY = "ready"  # a group also is in the router
    WAITING = "waiting"  # for a node or a dependency, or for its first start
    FAILING = "failing"
    STOPPED = "stopped"


@dataclass(frozen=True, kw_only=True)
class TargetStatus:
    """What a target runs, compared with the current revision."""

    name: str
    node: str = ""
    """The node, if the target changes node by node."""
    tier: Tier
    rollout: RolloutState
    progress: RolloutProgress
    is_pending: bool = False
    """A rollout would change its processes."""
    is_removed: bool = False
    """The current revision does not have it, or not on this node. A group then needs a stop, not a rollout."""
    has_returned: bool = False
    """A rollout of the current settings has failed."""
    changes: tuple[ConfigChange, ...] = ()
    needed_by: tuple[str, ...] = ()
    """The groups that need this service in the current revision."""
    fenced_nodes: tuple[str, ...] = ()
    """The fenced nodes that its rollout needs. `yrnode rollout` then goes on without it."""

    @property
    def order(self) -> int:
        """The target's place in a rollout. A relay is removed before the part of it that is in the ranks."""
        ends_relay = self.tier is Tier.ROUTER and self._removes("router.relay")
        return (Tier.SERVICE if ends_relay or self.passes_stages_on else self.tier).order

    @property
    def passes_stages_on(self) -> bool:
        """Whether it is a relay that another kind of router replaces between prefill and decode."""
        return self.tier is Tier.ROUTER and self._removes(HANDOFF_SETTING) and not self._removes("router.prefill")

    def _removes(self, key: str) -> bool:
        return any((change.key, change.new_value) == (key, None) for change in self.changes)

    @property
    def label(self) -> str:
        return f"{self.name} on {self.node}" if self.node else self.name
