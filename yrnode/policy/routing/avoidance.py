"""Decide for how long a finding about a replica lasts, and so for how long the relay prefers other replicas.

As in Envoy's outlier detection, the time grows with each relapse. Unlike there, the replica keeps a small share of
the requests, so a finding ends only when its finder no longer has it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from yrnode.model.cause import Cause
from yrnode.model.facts import Facts
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.recent_requests import SampledRequest

MIN_HOLD_S = 30.0
MAX_HOLD_S = 600.0
FORGOTTEN_AFTER_S = 600.0
"""A finding that returns later is not a relapse."""


@dataclass(frozen=True)
class ReplicaEvidence:
    """What a finder reads."""

    facts: Facts
    requests: Sequence[SampledRequest]
    """The latest records of this node's relay, oldest first."""
    settings: Mapping[str, Mapping[str, object]] = field(default_factory=dict)
    """By rank: the running settings that may decide which requests it accepts."""
    speed_settings: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """By group and rank: a text that is equal for ranks that should respond alike."""
    models: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By group: the names of its models and adapters in the cluster file."""
    silent_requests: Sequence[SampledRequest] = ()
    """See `RunningRequests.silent`."""


@dataclass(frozen=True)
class ReplicaFinding:
    """A group does worse than its replicas. It restarts nothing."""

    group: str
    cause: Cause
    """The problem to show."""
    avoided: tuple[str, ...] = ()
    """The group, or some of its ranks, if the relay should prefer the others."""

    @property
    def subject(self) -> str:
        return f"{self.cause.reason.value} {self.group}"


ReplicaFinder = Callable[[ReplicaEvidence], Iterable[ReplicaFinding]]


@dataclass(frozen=True)
class HeldFinding:
    """A finding with its history. Times are monotonic seconds."""

    finding: ReplicaFinding
    generation: int
    since: float
    hold_s: float = MIN_HOLD_S
    """It lasts at least this long."""
    ended_at: float | None = None


def hold_findings(
    held: Mapping[str, HeldFinding], found: Iterable[ReplicaFinding], facts: Facts
) -> dict[str, HeldFinding]:
    """Return the next history, by subject. A restart of a group ends its history."""
    now = facts.now
    known = {
        subject: _end_if_due(each, now)
        for subject, each in held.items()
        if each.generation == get_generation(each.finding.group, facts)
        if each.ended_at is None or now - each.ended_at < FORGOTTEN_AFTER_S
    }
    for finding in found:
        earlier = held[finding.subject] if finding.subject in known else None
        known[finding.subject] = _renew(earlier, finding, facts)
    return known


def list_present_findings(held: Mapping[str, HeldFinding]) -> list[ReplicaFinding]:
    return [each.finding for each in held.values() if each.ended_at is None]


def get_generation(group: str, facts: Facts) -> int:
    record = get_group_record(group, facts)
    return record.generation if record else 0


def _end_if_due(held: HeldFinding, now: float) -> HeldFinding:
    is_due = held.ended_at is None and now - held.since >= held.hold_s
    return replace(held, ended_at=now) if is_due else held


def _renew(earlier: HeldFinding | None, finding: ReplicaFinding, facts: Facts) -> HeldFinding:
    if earlier is None:
        return HeldFinding(finding, get_generation(finding.group, facts), facts.now)
    if earlier.ended_at is not None:
        return HeldFinding(finding, earlier.generation, facts.now, min(2 * earlier.hold_s, MAX_HOLD_S))
    # It keeps its first figures, because every new text would be written to etcd.
    is_same = (finding.avoided, finding.cause.message) == (earlier.finding.avoided, earlier.finding.cause.message)
    return earlier if is_same else replace(earlier, finding=finding)
