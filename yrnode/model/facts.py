"""All that a decision depends on, at one moment. Nothing here changes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import FrozenInstanceError, dataclass, field
from enum import Enum
from functools import cached_property

from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.cause import Cause
from yrnode.model.check_result import CheckHistory, CheckName, CheckResult, CheckStatus
from yrnode.model.cluster import PROTOCOL_VERSION, ClusterState, KnownNames, OperatorRequest
from yrnode.model.collapse import Collapse
from yrnode.model.engine_recovery import EnginePoll
from yrnode.model.escalation import Escalation
from yrnode.model.etcd_member import EtcdSearch
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.group import GroupKind, GroupRecord, GroupState
from yrnode.model.incident import FaultReport, NodeTime, PoisonRequest, RejectingSettings
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.limits import END
from yrnode.model.memory import MemoryStatus
from yrnode.model.message import Message
from yrnode.model.protection import MissingProtections
from yrnode.model.rank_start import RankStart
from yrnode.model.rendered import RestartSettings, RevisionView
from yrnode.model.routing import Backend, RouterStatus
from yrnode.model.spec import ComponentSpec
from yrnode.model.start_history import StartHistory
from yrnode.model.succession import Succession

_NO_HISTORY = CheckHistory()


@dataclass(frozen=True)
class Failure:
    """One failure. `at`: monotonic seconds."""

    at: float
    cause: Cause


@dataclass(frozen=True)
class LastProgress:
    """When a start last made progress, in monotonic seconds, and for how long it may then go without any."""

    at: float
    patience_s: float


@dataclass(frozen=True)
class ComponentView:
    """One component of this node: what should happen to it, and its present instance. Times are monotonic seconds."""

    spec: ComponentSpec
    state: ComponentState
    since: float
    should_run: bool = True
    stop_request: Cause | None = None
    """Why the component should not run."""
    restart_request: Cause | None = None
    """An operator's, not carried out yet."""
    cause: Cause | None = None
    instance: str = ""
    generation: int = 0
    """The generation of its group, if it is a rank."""
    group_generation: int = 0
    """For a worker: the generation of the cache group that it was started for."""
    pid: int | None = None
    started_ticks: int = 0
    """Clock ticks since boot."""
    deadline: float | None = None
    """When the backoff ends, or the start timeout unless progress extends it."""
    last_progress: LastProgress | None = None
    exit_cause: Cause | None = None
    """Why its process exited or could not be launched."""
    exited_at: float | None = None
    cleanup_done: bool = False
    """Leftovers are removed."""
    cleanup_blocker: Cause | None = None
    """A leftover that cannot be removed."""
    memory: MemoryStatus | None = None
    fully_stopped: bool = False
    """No process is left."""
    stop_cause: Cause | None = None
    """Why the present or last stop began."""
    ready_at: float | None = None
    start_duration_s: float | None = None
    checks: Mapping[str, CheckHistory] = field(default_factory=dict)
    features: Mapping[Feature, FeatureEvidence] = field(default_factory=dict)
    breaker: BreakerReport | None = None
    """The report of a rank that has or should have a circuit breaker. If it has none, the report has a defect."""
    missing_protections: MissingProtections | None = None
    lacks_key_caches: bool = False
    """It is a rank that cannot give each API key its own prefix cache."""
    last_failure: Failure | None = None
    failure_count: int = 0
    restart_count: int = 0
    fault_injected: bool = False
    """The next failure is a drill and does not count."""
    exit_unobserved: bool = False
    """It exited while yrnode did not run."""
    last_fault: FaultReport | None = None
    """The fault of the last instance that was stopped."""
    longest_start_s: float = 0.0
    """The longest limit at which a start was still working. For a rank, its group's record counts instead."""
    lends_port: bool | None = False
    """Whether the instance has given yrnode its listening socket for a successor. None while it is asked for that."""
    restart_drain_s: float = 0.0
    """The drain time of `restart_request`."""
    succession: Succession | None = None
    """The last one since the component was started."""
    early_revision: str = ""
    """The revision of a successor that already serves, while its target still has another one installed."""

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def tier(self) -> Tier:
        return self.spec.tier

    @property
    def restart_unit(self) -> str:
        """What restarts when it fails: its serving group, or itself."""
        return self.spec.group or self.name

    @property
    def active_breaker(self) -> BreakerReport | None:
        """The report of a circuit breaker that protects the rank."""
        return self.breaker if self.breaker and not self.breaker.defect else None

    @property
    def is_clean(self) -> bool:
        """Whether it can start, as far as leftovers of the previous instance matter."""
        return self.state is ComponentState.CLEANING and self.cleanup_done

    @property
    def missing_gates(self) -> list[str]:
        """The startup checks that have not passed yet."""
        return [check.name for check in self.spec.gates if not self.checks[check.name].passed]

    def get_result(self, check: CheckName) -> CheckResult:
        """Return the last result of a check. It is unknown if the component has no such check."""
        return self.checks.get(check, _NO_HISTORY).last_result

    def fails_now(self, check: CheckName) -> bool:
        return self.get_result(check).status is CheckStatus.FAIL

    def has_failed(self, check: CheckName) -> bool:
        """Whether the check fails now, and has reached its threshold."""
        return self.fails_now(check) and self.checks[check].failing

    def may_restart_for(self, *checks: CheckName) -> bool:
        """Whether none of these checks only reports."""
        return all(spec.triggers_restart for spec in self.spec.checks if spec.name in checks)


@dataclass(frozen=True)
class GroupView:
    """One group, as this node sees it. Times are monotonic seconds."""

    name: str
    record: GroupRecord
    """The latest that this node has read, at `record_read_at`. Saved."""
    members: tuple[str, ...]
    """Components of this node."""
    kind: GroupKind = GroupKind.SERVING
    nodes: tuple[str, ...] = ()
    """The nodes in the record's revision, in rank order."""
    config_digest: str = ""
    coupled_groups: tuple[str, ...] = ()
    """The groups that restart together with this one."""
    record_read_at: float = 0.0
    started_generation: int = 0
    """The last one that this node has started. Saved."""
    clean_generation: int = 0
    """The last one that this node has reported as clean. Saved."""
    stopped_on_purpose: bool = False
    """The last generation was stopped by a request. Saved."""
    write_pending: bool = False
    """A transaction of this node is in progress."""
    ready_since: float | None = None
    """Since when all members on all nodes have been ready for the record's generation."""
    should_run: bool = True
    stop_cause: Cause | None = None
    restart_request: Cause | None = None
    ended: tuple[FaultReport, ...] = ()
    """The faults that this node has observed in the last generation. Saved."""
    stop_duration_s: float | None = None
    """The time from the fault of a rank to the start of this generation, if it had no backoff."""
    recovery_changed_at: float = 0.0
    """When a recovery inside the engines last began or ended."""
    starting_since: Mapping[str, float] = field(default_factory=dict)
    """By node: since when its published phase has been `clean` or `starting`."""
    progress_until: float = -math.inf
    """Until when the start counts as progressing on another node. Infinite while one reports that."""

    @property
    def remaining_nodes(self) -> tuple[str, ...]:
        """The group's nodes, except those whose ranks the generation has lost."""
        return self.record.recovery.list_remaining_nodes(self.nodes)

    def get_started_generation(self, member: ComponentView) -> int:
        """Return the generation that the member was started for."""
        return member.group_generation if self.kind is GroupKind.CACHE else member.generation

    def must_stop(self, member: ComponentView) -> bool:
        """Whether the record requires a running member to stop. A record from before its start does not."""
        started = self.get_started_generation(member)
        generation = self.record.generation
        return started < generation or (started == generation and self.record.state is not GroupState.RUNNING)


class Connection(str, Enum):
    """The result of connecting to a port of another node."""

    ACCEPTED = "accepted"
    REFUSED = "refused"  # the machine runs, but the process does not
    NO_ANSWER = "no-answer"  # the machine or the network has failed
    UNKNOWN = "unknown"  # not tried yet, or this node could not open a connection


@dataclass(frozen=True)
class ExpiredStop:
    """A stop by `yrnode deploy` that has outlasted the lease on this host. `since`: monotonic seconds."""

    request: OperatorRequest
    since: float


@dataclass(frozen=True)
class NodeAbsence:
    """A node whose registration has expired, and what probes of its ports show. Times are monotonic seconds."""

    since: float
    unreachable_groups: frozenset[str] = frozenset()
    """Groups without a port that accepts connections."""
    connection: Connection = Connection.UNKNOWN
    """The best result of any port, in all probes from `unchanged_since` to `probed_at`."""
    unchanged_since: float = 0.0
    probed_at: float = 0.0
    has_answered: bool = False
    """Any port has accepted a connection, in any probe."""

    @property
    def silent_s(self) -> float:
        """The time for which the node is known not to have responded."""
        return self.probed_at - self.unchanged_since if self.connection is Connection.NO_ANSWER else 0.0


@dataclass(frozen=True)
class ReplicaFailure:
    """A node of a replica that does not answer the probes of a router's node, or whose rank refuses them."""

    group: str
    node: str
    connection: Connection
    has_answered: bool = True
    """False if it has not answered since this daemon started, which a firewall may explain."""
    address: str = ""
    """The probed address and port."""
    is_api_port: bool = False
    """The router sends requests to this port. Otherwise the port only stands for the node."""
    is_blocked: bool = False
    """The port keeps refusing while its node reports ready ranks, as with a firewall that rejects."""

    @property
    def is_conclusive(self) -> bool:
        """Whether requests are affected. A firewall may always have closed a port that they do not need."""
        return self.has_answered or self.is_api_port


@dataclass(frozen=True)
class MountOutage:
    """A time in which a directory did not answer, in monotonic seconds. `key`: its key in the cluster file. `mount`:
    its mount point. `components`: those that use it. `ended_at`: None while it lasts. `recovered_by`: until
    then they may still fail their checks."""

    key: str
    mount: str
    components: tuple[str, ...]
    since: float
    ended_at: float | None = None
    recovered_by: float = 0.0

    def __str__(self) -> str:
        return Message("{} (no answer from mount {})", "{}（挂载点 {} 无响应）", self.key, self.mount)


@dataclass(frozen=True)
class WriteRejection:
    """etcd answers, but rejects writes, for example because its database is full.

    `since`: monotonic seconds. `message`: the reason, in one line. `advice`: commands that an operator can run.
    """

    since: float
    message: str
    advice: tuple[str, ...] = ()
    attempts: int = field(default=0, compare=False)


@dataclass(frozen=True)
class StartTimes:
    """Typical seconds until a component is ready, and until a group is ready on all nodes, if known.

    `ranks`: the last starts of each rank, oldest first, including one in progress.
    `stops`: by group, typical seconds from the beginning of a generation to its start.
    `outdated`: groups that were measured with an earlier configuration.
    """

    components: Mapping[str, float] = field(default_factory=dict)
    groups: Mapping[str, float] = field(default_factory=dict)
    ranks: Mapping[str, tuple[RankStart, ...]] = field(default_factory=dict)
    stops: Mapping[str, float] = field(default_factory=dict)
    outdated: frozenset[str] = frozenset()


@dataclass
class FactView:
    """The fields of a node's state that decisions may read. `NodeState` changes them, and `Facts` freezes them.

    Values are replaced, never changed in place, so that both can share them. Each field is assigned by the one
    class or module that the comment above it names. Times are monotonic seconds.
    """

    # The methods of NodeState, and `node/revisions/`
    components: Mapping[str, ComponentView]
    groups: Mapping[str, GroupView] = field(default_factory=dict)

    # EtcdMonitor
    etcd_available: bool = False
    etcd_status_since: float = 0.0
    etcd_failure: Failure | None = None
    """The end of the last outage of etcd, or its last loss of data."""
    write_rejection: WriteRejection | None = None
    """Set while etcd answers, but rejects all writes because of an alarm."""
    writes_accepted_since: float = 0.0
    """The end of the last of these rejections."""
    # EtcdFinder
    etcd_search: EtcdSearch = field(default_factory=EtcdSearch)

    # Constant
    node_name: str = ""
    protocol_version: int = PROTOCOL_VERSION
    # `node/revisions/`
    revisions: RevisionView = field(default_factory=RevisionView)
    cluster_nodes: tuple[str, ...] = ()
    group_layouts: Mapping[str, GroupLayout] = field(default_factory=dict)
    router_layout: RouterLayout = field(default_factory=RouterLayout)
    names: KnownNames = field(default_factory=KnownNames)
    settings: RestartSettings = field(default_factory=RestartSettings)

    # ClusterSync
    cluster: ClusterState = field(default_factory=ClusterState)
    last_ready_at: Mapping[str, float] = field(default_factory=dict)
    """By group: when one of its nodes last reported that it has become ready."""
    cluster_synced: bool = False
    """The cluster state is complete and up to date, and this node's lease is valid."""
    synced_at: float = 0.0
    """When the cluster state was last complete."""
    records_restored: bool = True
    """After etcd has lost data, all nodes have had the time to restore newer records."""
    records_restored_at: float = 0.0
    pending_writes: frozenset[str] = frozenset()
    """The names of the writes in progress, except those for groups."""
    clock_offsets: Mapping[str, float] = field(default_factory=dict)
    """By node: how many seconds its wall clock is ahead of this node's, if known."""
    # ClusterSync, and NodeProber
    absent_nodes: Mapping[str, NodeAbsence] = field(default_factory=dict)
    network_failed_at: float | None = None
    """When a node last did not answer that was not lost yet."""
    router_connections: Mapping[str, Connection] = field(default_factory=dict)
    """The result of probing each router's node, which is done only while that node does not report."""

    # NodeState.accept_request
    operator_requests: Mapping[str, OperatorRequest] = field(default_factory=dict)
    """The latest that this node has saved, by target."""
    # `observe_deployment`
    expired_stops: Mapping[str, ExpiredStop] = field(default_factory=dict)
    """The `deploy_stops` that existed when this host was last found without the lease of a deployment."""
    # FaultInjector
    drill_request: Cause | None = None
    """Why a drill keeps etcd stopped. Not saved, since the drill starts etcd again."""
    # NodeState.begin_shutdown
    shutting_down: bool = False
    # `start_address_checks`
    may_use_address: bool = True
    """False after a start without running components, until no other machine is found with this node's address."""
    # NodeRegistrar
    holds_name: bool = True
    """This daemon has registered the node in etcd, and no other one has done so since."""
    # `record_node_check`
    node_checks: Mapping[str, CheckHistory] = field(default_factory=dict)
    """Checks of the host, such as free disk space."""
    # NodeHandle.record_rollout
    runs_rollout_until: float = 0.0
    """Until then, `yrnode rollout` counts as running on this node. Only published."""
    # RelayLink
    has_outdated_router: bool = False
    """The router behind this node's relay sends an API key that a group no longer accepts."""
    is_relay_busy: bool = False
    """A process of this node's relay transfers data, but has too little CPU time for its load."""
    has_overlapping_relays: bool = False
    """An earlier instance of the relay finishes its requests, or a successor starts."""
    is_overloaded: bool = False
    """Requests wait in this node's relay, because the ranks have no room."""
    poison_requests: tuple[PoisonRequest, ...] = ()
    """The poison requests that this node's relay has found."""
    # ReplicaWatch
    avoided_replicas: frozenset[str] = frozenset()
    """The groups and ranks to which this node's relay should prefer others."""
    suspected_groups: frozenset[str] = frozenset()
    """Each has lately rejected a request that another replica has accepted."""
    rejecting_settings: tuple[RejectingSettings, ...] = ()
    """Only published."""
    # Supervisor
    collapses: Mapping[str, Collapse] = field(default_factory=dict)
    """The latest of each group, on any node. Decisions read them with `update_collapses`."""
    # DirectoryMonitor
    mount_outages: Mapping[str, MountOutage] = field(default_factory=dict)
    """The latest of each directory."""
    # EngineMonitor
    engine_polls: Mapping[str, EnginePoll] = field(default_factory=dict)
    """The last poll of each group whose vLLM runs with fault tolerance."""
    # Routing
    router: RouterStatus | None = None
    """The router's status, which only its own node has."""
    # SharedAddress
    holds_router_address: bool = False
    # RouterReconciler, and `restore_node`
    known_backends: frozenset[str] = frozenset()
    """The URLs that the router should have, as last known. Saved."""
    # RouterReconciler
    relay_backends: tuple[Backend, ...] | None = None
    """The backends to which this node's relay may send new requests. None until this daemon can know them."""
    # ReplicaProbes
    replica_failures: tuple[ReplicaFailure, ...] = ()
    # The escalation, and `restore_node`
    escalation: Escalation = field(default_factory=Escalation)
    """The escalation for failing requests. Only on the router's node."""
    # CauseSearch
    late_searches: frozenset[str] = frozenset()
    """The ranks that have stopped, although the search of their logs goes on."""
    # ClockMonitor
    wall_offset_s: float = 0.0
    """The wall clock minus the monotonic clock."""
    resumed_at: float = -math.inf
    """The end of this daemon's last pause."""
    # StartTimeHistory; its `ranks`: StartTracker
    start_times: StartTimes = field(default_factory=StartTimes)
    # GoodStarts
    start_histories: Mapping[str, StartHistory] = field(default_factory=dict)
    """By group, if it has served on this node with its present settings. Only published."""

    # IncidentTracker
    converted_times: Mapping[NodeTime, float] = field(default_factory=dict)
    """The beginnings of open incidents. They are converted once, so that setting a clock changes no duration."""

    @property
    def deploy_stops(self) -> dict[str, OperatorRequest]:
        """The stops and drains that `yrnode deploy` has requested, by node."""
        return {node: request for node, request in self.operator_requests.items() if request.is_deploy_stop}


@dataclass
class Moment:
    """The clock and the randomness of a decision, which reads neither itself."""

    now: float
    jitter: float
    """A random number in [0, 1) for delays."""


@dataclass
class Facts(FactView, Moment):
    """All that a decision depends on, at one moment. It cannot be changed."""

    def __setattr__(self, name: str, value: object) -> None:
        """Accept only the assignments of the constructor, because a frozen dataclass cannot have a mutable base."""
        if name in vars(self) or name not in self.__dataclass_fields__:
            raise FrozenInstanceError(f"cannot assign to field {name!r}")
        vars(self)[name] = value

    @property
    def is_fully_stopped(self) -> bool:
        return all(component.state is ComponentState.STOPPED for component in self.components.values())

    def to_node_time(self, monotonic: float) -> NodeTime:
        return NodeTime(self.node_name, min(max(0.0, round(monotonic + self.wall_offset_s, 3)), END - 1))

    def to_monotonic(self, time: NodeTime) -> float:
        """Convert a past moment of any node. A clock whose offset is not known counts as correct."""
        converted = time.wall - self.clock_offsets.get(time.node, 0.0) - self.wall_offset_s
        return min(self.converted_times.get(time, converted), self.now)

    @cached_property
    def _components_by_tier(self) -> Mapping[Tier, list[ComponentView]]:
        by_tier: dict[Tier, list[ComponentView]] = {tier: [] for tier in Tier}
        for component in self.components.values():
            by_tier[component.tier].append(component)
        return by_tier

    def list_members(self, group: GroupView) -> list[ComponentView]:
        """Return the group's components on this node."""
        return [self.components[name] for name in group.members]

    def list_remaining_members(self, group: GroupView) -> list[ComponentView]:
        """Return the group's components on this node, without the ranks that the generation has lost."""
        lost = group.record.recovery.lost_ranks
        return [self.components[name] for name in group.members if name not in lost]

    def list_lower_components(self, tier: Tier) -> Iterator[ComponentView]:
        """Return the components that start before this tier.

        Grouped once: a search for every rank would be quadratic.
        """
        return (c for other, found in self._components_by_tier.items() if other.order < tier.order for c in found)

    def list_higher_components(self, tier: Tier) -> Iterator[ComponentView]:
        """Return the components that start after this tier."""
        return (c for other, found in self._components_by_tier.items() if other.order > tier.order for c in found)

    @property
    def other_nodes(self) -> tuple[str, ...]:
        """The other nodes of the cluster file."""
        nodes = self.cluster_nodes or (node for group in self.groups.values() for node in group.nodes)
        return tuple(dict.fromkeys(node for node in nodes if node != self.node_name))
