"""The keys in etcd that all nodes share, as one node has last read them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum

from yrnode.model.availability import Downtime
from yrnode.model.cache_keys import CacheKeys
from yrnode.model.escalation import EscalationReport
from yrnode.model.group import GroupRecord, PhaseReport
from yrnode.model.incident import NodeHealth
from yrnode.model.limits import END, Count, Delay, Name, Text, WallTime, truncate_fields, truncate_text
from yrnode.model.named_key import NamedKey
from yrnode.model.replacement import Replacements, Shutdown
from yrnode.model.revision import ComponentRollout, CurrentRevision, RolloutRequest

PROTOCOL_VERSION = 1
"""Changes when the shared keys change their meaning. Nodes write none of them while versions differ."""

REQUEST_MARK = "deploy-replaces-container"
"""The note of the requests of `yrnode deploy`. It is stored, so it stays."""


@dataclass(frozen=True)
class RestartRequest:
    """An operator's restart of a serving group. It is complete once the group has left `generation`.

    `drain_s`: the group and its `coupled_groups` first finish their requests, for at most this time. `node`: where
    the restart was requested. `failure`: why the group's new revision has failed, so that the restart is a rollback.
    """

    generation: Count
    drain_s: Delay = 0.0
    coupled_groups: tuple[Name, ...] = ()
    node: Name = ""
    reason: Text = ""
    failure: Text = ""

    def __post_init__(self) -> None:
        truncate_fields(self, "reason", "failure")


@dataclass(frozen=True)
class OperatorCommand:
    """The command behind a request. `note`: the text of its `--reason`. `seq`: that of the request."""

    verb: Name
    note: Text = ""
    seq: Count = 0
    id: Name = ""
    """Equal in the requests for all its targets."""

    def __post_init__(self) -> None:
        truncate_fields(self, "note")


@dataclass(frozen=True)
class OperatorRequest:
    """What an operator requests for a target: a component, a group, a node, or `all`, which can only be paused.

    `seq`: of two requests for a target the later one counts (see `is_later`), also if etcd has lost data. `drain_s`:
    the node or group first finishes its requests, for at most this time. `mod_revision`: etcd's, if read from there.
    """

    seq: Count
    should_run: bool = True
    paused: bool = False
    drain_s: Delay = 0.0
    requested_by: Text = ""
    reason: Text = ""
    requested_at: WallTime = 0.0
    mod_revision: int = field(default=0, compare=False)
    restart: RestartRequest | None = None
    rollout: RolloutRequest | None = None
    command: OperatorCommand | None = None
    """The command that has made the request, if that is a stop or a drain."""

    def __post_init__(self) -> None:
        truncate_fields(self, "requested_by", "reason")

    @property
    def stops_target(self) -> bool:
        """Whether the request stops its target, at once or after a drain."""
        return not self.should_run or self.drain_s > 0

    @property
    def own_command(self) -> OperatorCommand | None:
        """The command that has made this very request, if it is known.

        A request that was stored before 0.4.0 may have the command of the previous one.
        """
        return self.command if self.command and self.command.seq == self.seq else None

    @property
    def is_deploy_stop(self) -> bool:
        """Whether `yrnode deploy` has requested this stop or drain, which lasts only as long as its lease."""
        return self.stops_target and self.own_command is not None and self.own_command.note == REQUEST_MARK


def is_later(seq: int, other: int) -> bool:
    """Whether the operator request `seq` was made after the request `other`.

    The numbers start again after the last one, so that no number can block the requests that follow it.
    """
    return 0 < (seq - other) % END < END // 2


@dataclass(frozen=True)
class NodeRegistration:
    """A running node. Its key expires with the node's lease.

    `owner_id`: equal for the daemons that follow each other on one state directory until the machine is rebooted.

    `accepted_requests`: the latest operator request that it has saved, by target. `facts`: what should be equal on
    all nodes, such as versions and models, by name; empty until they have been collected. `clock_changes`: how often
    its wall clock was set.
    """

    daemon_id: Name
    owner_id: Name = ""
    version: Name = ""
    protocol_version: Count = PROTOCOL_VERSION
    api_address: Name = ""
    published_at: WallTime = 0.0
    accepted_requests: Mapping[Name, Count] = field(default_factory=dict)
    facts: Mapping[Text, Text] = field(default_factory=dict)
    hostname: Name = ""
    health: NodeHealth = field(default_factory=NodeHealth)
    clock_changes: Count = 0
    ladder: EscalationReport = field(default_factory=EscalationReport)
    secret: Name = field(default="", repr=False)
    """With this credential the daemon administers the routers of other nodes."""
    downtimes: tuple[Downtime, ...] = ()
    start_command: Text = ""
    """What starts this daemon on its host. Empty if it cannot find that out."""
    relay_keys: Name = ""
    """The digest of the named keys that its relay accepts. Empty without a relay, or while that is unknown."""
    addresses: tuple[Name, ...] = ()
    """The addresses of all its network interfaces, for the port filter of the other nodes."""

    def __post_init__(self) -> None:
        truncate_fields(self, "start_command")
        facts = {truncate_text(name): truncate_text(value) for name, value in self.facts.items()}
        object.__setattr__(self, "facts", facts)


@dataclass(frozen=True)
class StoredRecord:
    """A group record in etcd, with the store version that wrote it."""

    record: GroupRecord
    mod_revision: int


@dataclass(frozen=True)
class Fence:
    """An operator has declared a node powered off. `stops_ranks`: if it returns, it waits for `yrnode start`."""

    requested_by: Text
    reason: Text = ""
    requested_at: WallTime = 0.0
    mod_revision: int = 0
    stops_ranks: bool = False

    def __post_init__(self) -> None:
        truncate_fields(self, "requested_by", "reason")


@dataclass(frozen=True)
class InvalidValue:
    """A value in etcd that yrnode cannot have written. Its key counts as absent and may be written again.

    `digest`: a hash of the value, which may be large.
    """

    mod_revision: int
    digest: bytes


@dataclass(frozen=True)
class KnownNames:
    """The nodes of the cluster file and the valid targets of operator requests. Keys with other names are ignored.

    `component_nodes`: by component, the nodes that have it.
    """

    nodes: frozenset[str] = frozenset()
    targets: frozenset[str] = frozenset()
    component_nodes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)


@dataclass(frozen=True)
class ClusterState:
    """All shared keys as of `store_version`.

    `etcd_data_id`: identifies the data in etcd; another one means that etcd was emptied or replaced.
    `reports_by_group`: by group, then node. `invalid_values`: by key. `newer_values`: by key, why
    only a later version of yrnode can read it. Such a key is never overwritten, and does not count as lost.
    """

    store_version: int = 0
    etcd_data_id: str = ""
    records: Mapping[str, StoredRecord] = field(default_factory=dict)
    reports_by_group: Mapping[str, Mapping[str, PhaseReport]] = field(default_factory=dict)
    operator_requests: Mapping[str, OperatorRequest] = field(default_factory=dict)
    fences: Mapping[str, Fence] = field(default_factory=dict)
    nodes: Mapping[str, NodeRegistration] = field(default_factory=dict)
    invalid_values: Mapping[str, InvalidValue] = field(default_factory=dict)
    current_revision: CurrentRevision | None = None
    newer_values: Mapping[str, str] = field(default_factory=dict)
    replacements: Replacements = field(default_factory=Replacements)
    shutdowns: Mapping[str, Shutdown] = field(default_factory=dict)
    named_keys: Mapping[str, NamedKey] = field(default_factory=dict)
    """By their hash."""
    cache_keys: CacheKeys | None = None
    cache_keys_revision: int = 0

    @property
    def current_id(self) -> str:
        """The ID of the current revision, or an empty string if etcd has none."""
        return self.current_revision.id if self.current_revision else ""

    def get_component_report(self, node: str, component: str) -> ComponentRollout | None:
        """Return what a node has published about a component, or None if it is absent or has published nothing."""
        return self.nodes[node].health.revisions.components.get(component) if node in self.nodes else None

    def phase_reports(self, group: str) -> Mapping[str, PhaseReport]:
        """Return the phase reports of a group, by node."""
        return self.reports_by_group.get(group, {})

    def with_record(self, group: str, record: GroupRecord, mod_revision: int) -> ClusterState:
        return replace(self, records={**self.records, group: StoredRecord(record, mod_revision)})

    def with_phase_report(self, group: str, node: str, report: PhaseReport) -> ClusterState:
        reports = {**self.phase_reports(group), node: report}
        return replace(self, reports_by_group={**self.reports_by_group, group: reports})


class ClusterOperation(str, Enum):
    """Names the actions on requests, rollouts, fences and replacements in messages. See `model/action.py`."""

    ACCEPT_REQUEST = "accept-request"
    PUBLISH_REQUEST = "publish-request"
    SAVE_ROLLOUT = "save-rollout"
    REMOVE_FENCE = "remove-fence"
    WRITE_REPLACEMENTS = "write-replacements"
