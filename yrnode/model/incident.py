"""What nodes share about interruptions and problems. Decisions read `NodeFaults`, and never a `Problem`."""

from __future__ import annotations

from dataclasses import dataclass, field

from yrnode.model.cause import Cause, Reason
from yrnode.model.formats import OpenEnum
from yrnode.model.limits import Count, Delay, Name, Text, WallTime, truncate_fields
from yrnode.model.message import Message, place_on_node
from yrnode.model.revision import RevisionReport
from yrnode.model.start_history import StartHistory


@dataclass(frozen=True)
class NodeTime:
    """A moment on the wall clock of one node."""

    node: Name = ""
    wall: WallTime = 0.0


@dataclass(frozen=True)
class FaultReport:
    """A fault that a node has observed. It may have begun up to `uncertainty_s` before its first sign at `at`."""

    cause: Cause
    at: NodeTime
    uncertainty_s: Delay = 0.0


@dataclass(frozen=True)
class LateFault:
    """A fault whose cause was found after its stop had begun. `incident`: the name of its group's, if it has one."""

    report: FaultReport
    incident: Name = ""


class Certainty(OpenEnum):
    CERTAIN = "certain"
    PROBABLE = "probable"  # a node that is still absent
    AMBIGUOUS = "ambiguous"  # one of several, whose order is not known
    UNKNOWN = "unknown"  # only a symptom was seen, which any rank of the group can cause


@dataclass(frozen=True)
class Incident:
    """One interruption of a group, `serve/5`, of a single component, `b/1234`, or of a machine, `b/lost-77`.

    `culprits`: until `is_final`, only the cause that was noticed first. `typical_start_s`: for nodes that have not
    measured it themselves. `in_flight`: the requests of clients that it has hit, if known.
    """

    name: Name
    began_at: NodeTime
    culprits: tuple[Cause, ...]
    certainty: Certainty = Certainty.CERTAIN
    is_final: bool = True
    typical_start_s: Delay | None = None
    lost_node: Name = ""
    in_flight: Count | None = None

    def __post_init__(self) -> None:
        if not self.culprits:
            raise ValueError("an incident needs a culprit")

    @property
    def interrupts(self) -> bool:
        """Whether its target is down. A relay replaces a dead process while it serves."""
        return self.culprits[0].reason is not Reason.RELAY_CRASHED

    @property
    def origin(self) -> str:
        """The group, or the node of the single component."""
        return self.name.partition("/")[0]


@dataclass(frozen=True)
class Problem:
    """A present condition, which is only shown.

    `blocks`: groups and components that cannot recover while it lasts. `interrupts`: a group that does not serve
    while it lasts. `history`: for a component without a group that no longer starts. `is_expiring`: it is about the
    end of a certificate.
    """

    cause: Cause
    since: NodeTime
    blocks: tuple[Name, ...] = ()
    interrupts: Name = ""
    history: StartHistory | None = None
    is_expiring: bool = False


@dataclass(frozen=True)
class ComponentIncident:
    component: Name
    incident: Incident


@dataclass(frozen=True)
class PoisonRequest:
    """One that all relays refuse. `fingerprint`: a hash of its body. `incident`: that of its last crash."""

    fingerprint: Name
    request_id: Name
    client: Name
    incident: Name

    def __str__(self) -> str:
        return Message("{} of client {}", "{}（客户端 {}）", self.request_id, self.client)


@dataclass(frozen=True)
class RejectingSettings:
    """The settings for which a group rejects requests that another one accepts."""

    group: Name
    other: Name
    names: Text

    def __post_init__(self) -> None:
        truncate_fields(self, "names")


@dataclass(frozen=True)
class RankFault:
    """Why a rank keeps its group from serving."""

    group: Name
    cause: Cause


@dataclass(frozen=True)
class NodeFaults:
    """The faults of a node on which the decisions of other nodes depend."""

    ranks: tuple[RankFault, ...] = ()
    """One for each group and reason."""
    is_router_impaired: bool = False
    """Its router or relay is blocked, fails a check, or cannot use a group until its own rollout."""
    is_service_failing: bool = False
    """Test requests through its router have failed, and none has been answered since."""
    is_host_faulty: bool = False
    """A component cannot start, and a check of the host has found a possible cause."""


@dataclass(frozen=True)
class NodeHealth:
    """What only a node itself can observe. `routed_groups`: those that its router passes requests to; None without a
    router, and until a new daemon has read the backends."""

    incidents: tuple[ComponentIncident, ...] = ()
    problems: tuple[Problem, ...] = ()
    routed_groups: tuple[Name, ...] | None = None
    revisions: RevisionReport = field(default_factory=RevisionReport)
    holds_router_address: bool = False
    unreachable_replicas: tuple[Name, ...] = ()
    """The replicas that fail this node's probes. One that its router still has is named only if the failure lasts."""
    lost_machines: tuple[IncidentSummary, ...] = ()
    """The incidents of lost machines, which only one node publishes."""
    deadly_requests: tuple[PoisonRequest, ...] = ()
    shutting_down: bool = False
    groups_without_breaker: tuple[Name, ...] = ()
    """The groups whose ranks on this node use the workers without a circuit breaker."""
    groups_sharing_cache: tuple[Name, ...] = ()
    """The groups whose ranks on this node cannot give each API key its own prefix cache, although they should."""
    rejecting_settings: tuple[RejectingSettings, ...] = ()
    """The settings for which replicas have rejected requests of this node's relay."""
    runs_rollout: bool = False
    """`yrnode rollout` is running on this node."""
    faults: NodeFaults = NodeFaults()
    """The faults that decisions read."""


@dataclass(frozen=True)
class Affected:
    """A group, or a single component with its node."""

    name: Name
    node: Name = ""

    def __str__(self) -> str:
        return place_on_node(self.name, self.node) if self.node else self.name


@dataclass(frozen=True)
class IncidentSummary:
    """An incident as one node sees it.

    `merged`: incidents with the same node or worker as their culprit. `phases`: seconds from the beginning to each
    step of the recovery that this node has seen.
    """

    incident: Incident
    affected: tuple[Affected, ...]
    duration_s: float = 0.0
    merged: tuple[Name, ...] = ()
    phases: dict[str, float] = field(default_factory=dict, hash=False)
    deadly_request: Text = ""
