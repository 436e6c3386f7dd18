"""Decide why a replica rejects requests that another one accepts: for a setting of its own, or for a fault."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from yrnode.model.cause import Cause, Reason
from yrnode.model.derived import derive_once
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import RejectingSettings
from yrnode.model.text import shorten_names
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.avoidance import ReplicaEvidence, ReplicaFinding, get_generation
from yrnode.policy.routing.rejections import (
    ADAPTERS,
    NOT_FOUND,
    Rejection,
    count_different,
    has_lead,
    list_explanations,
    list_rejections,
)
from yrnode.relay.protocol.error_kinds import ABORTED
from yrnode.relay.protocol.request_record import COMPLETED

MIN_PROOF = 5
"""How many different requests are proof."""
MIN_SUCCESSES = 5
QUIET_S = 30.0
"""A rank has recovered with `MIN_SUCCESSES` and this time after its last rejection."""


@derive_once
def list_current_rejections(evidence: ReplicaEvidence) -> list[Rejection]:
    """List those of ranks that still run, in comparison with a revision that still runs.

    A failed transfer is left out, because decode reports it for a fault of prefill too.
    """

    def is_current(rejection: Rejection) -> bool:
        rejected, accepted = rejection.rejected, rejection.accepted
        if rejected.error == ABORTED and rejected.prefill:
            return False
        other = get_group_record(accepted.group, evidence.snapshot)
        is_running = rejected.generation == get_generation(rejected.group, evidence.snapshot)
        return is_running and other is not None and other.rollout.revision == accepted.revision

    return list(filter(is_current, list_rejections(evidence.requests)))


def find_rejecting_replicas(evidence: ReplicaEvidence) -> Iterator[ReplicaFinding]:
    """Find the groups that reject requests although a replica with equal settings accepts them."""
    unexplained = (each for each, names in _explain_rejections(evidence) if not names)
    for group, own in _group_proof(unexplained, evidence).items():
        ranks = sorted({each.rejected.rank for each in own})
        if failing := [rank for rank in ranks if not _has_recovered(rank, own, evidence)]:
            yield ReplicaFinding(group, _describe_fault(failing, own), tuple(failing))


def _group_proof(rejections: Iterable[Rejection], evidence: ReplicaEvidence) -> dict[str, list[Rejection]]:
    """Return by group the errors that prove a fault. Each one is weighed against those that its ranks have saved."""
    telling = []
    for like in group_pairs((each.description, each) for each in rejections).values():
        saved = group_pairs((each.accepted.rank, each) for each in like)
        for own in group_pairs((each.rejected.group, each) for each in like).values():
            ranks = {each.rejected.rank for each in own}
            if has_lead(own, (each for rank in ranks for each in saved.get(rank, ()))):
                is_seen_by_own_node = own[0].is_server_error and not own[0].is_network_fault
                telling += _select_unreported(own, evidence) if is_seen_by_own_node else own
    telling.sort(key=lambda each: each.request.ended_at)
    by_group = group_pairs((each.rejected.group, each) for each in telling)
    return {group: own for group, own in by_group.items() if count_different(own) >= MIN_PROOF}


def _select_unreported(errors: Sequence[Rejection], evidence: ReplicaEvidence) -> list[Rejection]:
    """Return the errors of those ranks that also have successes.

    A rank that gives only server errors is reported by its own node, as not answering.
    """
    by_rank = group_pairs((each.rejected.rank, each) for each in errors)
    working = (own for rank, own in by_rank.items() if _count_successes(rank, own[0].request.ended_at, evidence))
    return [each for own in working for each in own]


def find_rejecting_settings(evidence: ReplicaEvidence) -> Iterator[RejectingSettings]:
    """Find the settings for which groups reject requests that a replica accepts."""
    rejections = ((each, names) for each, names in _explain_rejections(evidence) if not each.is_server_error)
    explained = (((each.rejected.group, names), each) for each, names in rejections if names)
    for (group, names), own in sorted(group_pairs(explained).items()):
        is_named_by_error = names == (ADAPTERS,) or any(set(names) <= set(each.flags) for each in own)
        if is_named_by_error or count_different(own) >= MIN_PROOF:
            yield RejectingSettings(group, min(each.accepted.group for each in own), shorten_names(names))


@derive_once
def _explain_rejections(evidence: ReplicaEvidence) -> list[tuple[Rejection, tuple[str, ...]]]:
    """Return each with the settings that may explain it. This node may not have loaded a revision yet."""
    explained = []
    for each in list_current_rejections(evidence):
        own, other = evidence.settings.get(each.rejected.rank), evidence.settings.get(each.accepted.rank)
        if own is not None and other is not None:
            models = evidence.models.get(each.rejected.group, ())
            explained.append((each, list_explanations(each, own, other, models)))
    return explained


def _has_recovered(rank: str, rejections: Iterable[Rejection], evidence: ReplicaEvidence) -> bool:
    last_at = max(each.request.ended_at for each in rejections if each.rejected.rank == rank)
    return evidence.snapshot.now - last_at >= QUIET_S and _count_successes(rank, last_at, evidence) >= MIN_SUCCESSES


def _count_successes(rank: str, since: float, evidence: ReplicaEvidence) -> int:
    return sum(ended_at > since for ended_at in _collect_successes(evidence).get(rank, ()))


@derive_once
def _collect_successes(evidence: ReplicaEvidence) -> dict[str, list[float]]:
    """Return by rank the times at which it has completed requests."""
    attempts = ((attempt, each.ended_at) for each in evidence.requests for attempt in each.record.attempts)
    completed = ((attempt, at) for attempt, at in attempts if attempt.outcome == COMPLETED)
    return group_pairs((rank, at) for attempt, at in completed for rank in (attempt.rank, attempt.prefill) if rank)


def _describe_fault(ranks: Collection[str], rejections: Sequence[Rejection]) -> Cause:
    last = [each for each in rejections if each.rejected.rank in ranks][-1]
    detail = f"{last.description}; last request {last.request.record.id}, accepted by {last.accepted.rank}"
    if last.rejected.status == NOT_FOUND:
        detail += "; another server may listen on the rank's port"
    verb = "fails" if last.is_server_error else "rejects"
    message = f"{verb} requests at {shorten_names(sorted(ranks))} that another replica accepts"
    return Cause(Reason.REJECTING_REPLICA, message, detail, last.rejected.group)
