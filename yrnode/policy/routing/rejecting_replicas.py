"""Decide why a replica rejects requests that another one accepts: for a setting of its own, or for a fault."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from yrnode.model.cause import Cause, Reason
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import RejectingSettings
from yrnode.model.text import shorten_names
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.avoidance import ReplicaEvidence, ReplicaFinding, get_generation
from yrnode.policy.routing.rejections import Rejection, list_rejections
from yrnode.relay.records.error_kinds import UNKNOWN_PATH
from yrnode.relay.records.record import COMPLETED, AttemptRecord

MIN_PROOF = 5
"""So many different requests are proof."""
MIN_LEAD = 4
"""An error may hit every replica by chance. So a faulty one must reject this many times as many as it accepts."""
MIN_SUCCESSES = 5
QUIET_S = 30.0
"""A rank has recovered with `MIN_SUCCESSES` and this time after its last rejection."""
ADAPTERS = "the LoRA adapters loaded at run time"
_NOT_FOUND = 404


def list_current_rejections(evidence: ReplicaEvidence) -> list[Rejection]:
    """List those of ranks that still run, in comparison with a revision that still runs."""

    def is_current(rejection: Rejection) -> bool:
        rejected, accepted = rejection.rejected, rejection.accepted
        other = get_group_record(accepted.group, evidence.snapshot)
        is_running = rejected.generation == get_generation(rejected.group, evidence.snapshot)
        return is_running and other is not None and other.rollout.revision == accepted.revision

    return list(filter(is_current, list_rejections(evidence.requests)))


def find_rejecting_replicas(evidence: ReplicaEvidence) -> Iterator[ReplicaFinding]:
    """Find the groups that reject requests although a replica with equal settings accepts them."""
    unexplained = [each for each in _list_comparable(evidence) if not _list_differences(each, evidence)]
    for group, own in group_pairs((each.rejected.group, each) for each in unexplained).items():
        ranks = sorted({each.rejected.rank for each in own})
        saved = [each for each in unexplained if each.accepted.rank in ranks]
        if _count_different(own) < max(MIN_PROOF, MIN_LEAD * _count_different(saved)):
            continue
        if failing := [rank for rank in ranks if not _has_recovered(rank, own, evidence)]:
            yield ReplicaFinding(group, _describe_fault(failing, own), tuple(failing))


def find_rejecting_settings(evidence: ReplicaEvidence) -> Iterator[RejectingSettings]:
    """Find the settings for which groups reject requests that a replica accepts."""
    explained = (
        ((each.rejected.group, names), each)
        for each in _list_comparable(evidence)
        if (names := _list_differences(each, evidence))
    )
    for (group, names), own in sorted(group_pairs(explained).items()):
        is_named_by_error = names == (ADAPTERS,) or any(set(names) <= set(each.flags) for each in own)
        if is_named_by_error or _count_different(own) >= MIN_PROOF:
            yield RejectingSettings(group, min(each.accepted.group for each in own), shorten_names(names))


def _list_comparable(evidence: ReplicaEvidence) -> list[Rejection]:
    """This node may not have loaded a revision yet."""
    current = list_current_rejections(evidence)
    return [each for each in current if {each.rejected.rank, each.accepted.rank} <= evidence.settings.keys()]


def _list_differences(rejection: Rejection, evidence: ReplicaEvidence) -> tuple[str, ...]:
    """List the settings that may explain it. If its error names some of them, the others are left out."""
    rejected = rejection.rejected
    if _lacks_model(rejected):
        # No setting makes a rank deny a model that the cluster file gives it.
        model = rejection.request.record.model
        is_listed = not model or model in evidence.models.get(rejected.group, ())
        return () if is_listed else (ADAPTERS,)
    own, other = evidence.settings[rejected.rank], evidence.settings[rejection.accepted.rank]
    different = sorted(name for name in {*own, *other} if own.get(name) != other.get(name))
    return tuple([name for name in different if name in rejection.flags] or different)


def _lacks_model(attempt: AttemptRecord) -> bool:
    return attempt.status == _NOT_FOUND and attempt.error != UNKNOWN_PATH


def _count_different(rejections: Iterable[Rejection]) -> int:
    return len({each.digest for each in rejections})


def _has_recovered(rank: str, rejections: Iterable[Rejection], evidence: ReplicaEvidence) -> bool:
    last_at = max(each.request.ended_at for each in rejections if each.rejected.rank == rank)
    later = (each.record for each in evidence.requests if each.ended_at > last_at)
    attempts = (attempt for record in later for attempt in record.attempts)
    successes = sum(each.outcome == COMPLETED and rank in (each.rank, each.prefill) for each in attempts)
    return evidence.snapshot.now - last_at >= QUIET_S and successes >= MIN_SUCCESSES


def _describe_fault(ranks: Collection[str], rejections: Sequence[Rejection]) -> Cause:
    last = [each for each in rejections if each.rejected.rank in ranks][-1]
    detail = f"{last.description}; last request {last.request.record.id}, accepted by {last.accepted.rank}"
    if last.rejected.status == _NOT_FOUND:
        detail += "; another server may listen on the rank's port"
    message = f"rejects requests at {shorten_names(sorted(ranks))} that another replica accepts"
    return Cause(Reason.REJECTING_REPLICA, message, detail, last.rejected.group)
