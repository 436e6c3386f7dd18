"""All that a node knows at one moment: the facts for decisions (`facts.py`), and what is only reported."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts, FactView, WriteRejection
from yrnode.model.incident import Incident, IncidentSummary, LateFault
from yrnode.model.message import Message
from yrnode.model.npu import NpuSample
from yrnode.model.relay_losses import RelayCrash, RelayLosses, RequestGap
from yrnode.model.repetition import Repetition
from yrnode.model.resources import ResourceUse
from yrnode.model.routing import DrainStatus
from yrnode.model.standby import StandbyStatus
from yrnode.model.traffic import OpenCounts, RelayCounts, RelayUsage

ETCD_UNREACHABLE = Cause(Reason.ETCD_UNAVAILABLE, Message("etcd unreachable", "etcd 不可达"))


@dataclass(frozen=True)
class NodeProblem:
    """A problem that this node has found. Its cause quotes the program or tool that has reported it."""

    cause: Cause
    since: float
    """Monotonic seconds."""
    blocks: tuple[str, ...] = ()
    """The groups and components that cannot recover while it lasts."""
    count: int = 0
    failed_at: float = 0.0
    """For a task of yrnode: its failures in a row, and the time of the last one."""
    is_expiring: bool = False
    """It is about the end of a certificate."""


@dataclass
class NodeView(FactView):
    """The facts, and the fields that are only reported. The rules of `FactView` apply to them too."""

    # EtcdMonitor
    etcd_error: Cause = ETCD_UNREACHABLE
    """What to show while this node cannot use etcd. Its detail is the last error of a request."""
    rejected_write: WriteRejection | None = None
    """Set while etcd keeps rejecting a single write. Only shown, because only a retry can find its end."""
    lossy_etcd_members: Mapping[str, str] = field(default_factory=dict)
    """If etcd has several members: the versions that can lose data, by node."""

    # ClusterSync
    start_commands: Mapping[str, str] = field(default_factory=dict)
    """Each node's start command from its last registration, which expires when the command is needed."""
    # ClusterSync, and NodeProber
    routers_lost_at: float | None = None
    """Without etcd: since when no router has answered, although another node does."""
    # NodeState.correct_fault
    late_faults: Mapping[str, LateFault] = field(default_factory=dict)
    """The latest of each component."""
    # `report_problems`
    problems: Mapping[str, Mapping[str, NodeProblem]] = field(default_factory=dict)
    """The problems by source and subject."""
    # TrafficWatch
    requests_in_flight: tuple[tuple[float, Mapping[str, int]], ...] = ()
    """The last samples, oldest first: their time, and the count of each group that was known."""
    # LedgerWatch
    relay_losses: RelayLosses = field(default_factory=RelayLosses)
    pending_gaps: tuple[RequestGap, ...] = ()
    """The lines that wait for the access log."""
    relay_crashes: tuple[RelayCrash, ...] = ()
    # RelayLink
    relay_counts: RelayCounts | None = None
    relay_usage: tuple[RelayUsage, ...] = ()
    """One for each process."""
    open_by_key: Mapping[str, OpenCounts] | None = None
    dropped_access_lines: Mapping[str, int] = field(default_factory=dict)
    """By cause, how many requests this node's relay has left out of its access log."""
    # DirectoryMonitor
    disk_uses: tuple[ResourceUse, ...] = ()
    unwritable_directories: Mapping[str, str] = field(default_factory=dict)
    """By path: each directory that a problem `disk-full` covers, with its device, or its path for a denied write."""
    # Draining
    drain: DrainStatus | None = None
    """Set while this node finishes its requests before it stops."""
    # Standbys
    standbys: Mapping[str, StandbyStatus] = field(default_factory=dict)
    """The standby of each rank."""
    # HostWatch
    npus: NpuSample | None = None
    # `monitor_resources`
    resources: tuple[ResourceUse, ...] = ()

    # IncidentTracker
    component_incidents: Mapping[str, Incident] = field(default_factory=dict)
    """The open ones of this node, by component."""
    lost_machines: Mapping[str, IncidentSummary] = field(default_factory=dict)
    """The incident of each lost node, until its roles serve again."""
    unrouted_since: Mapping[str, float] = field(default_factory=dict)
    """By node: since when its router has lacked a group that is ready."""
    unreachable_since: Mapping[str, float] = field(default_factory=dict)
    """By replica: since when it has failed this node's probes although it is ready."""
    address_fault_since: float | None = None
    """Since when the virtual IP has had no holder or several."""
    repetitions: Mapping[str, Repetition] = field(default_factory=dict)
    """What each incident has in common with earlier ones, oldest first."""

    def find_problems(self, reason: Reason) -> dict[str, NodeProblem]:
        """Return those of one kind, by subject."""
        problems = (item for found in self.problems.values() for item in found.items())
        return {subject: problem for subject, problem in problems if problem.cause.reason is reason}

    @property
    def failed_tasks(self) -> dict[str, NodeProblem]:
        """yrnode's own tasks and steps that have failed and not recovered yet."""
        return self.find_problems(Reason.INTERNAL_ERROR)

    @property
    def shown_rejection(self) -> WriteRejection | None:
        return self.write_rejection or self.rejected_write

    def create_snapshot(self, now: float, jitter: float = 0.0) -> Snapshot:
        # Without the constructor, which checks every assignment: a reconcile takes several snapshots.
        snapshot = object.__new__(Snapshot)
        values = vars(self)
        vars(snapshot).update({name: values[name] for name in _VIEW_FIELDS}, now=now, jitter=jitter)
        return snapshot


_VIEW_FIELDS = tuple(f.name for f in fields(NodeView))


@dataclass
class Snapshot(NodeView, Facts):
    """All that the node knows at one moment. `policy/` gets it as `Facts`, so no report can decide anything."""
