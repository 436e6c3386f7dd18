"""Decide why a replica rejects requests that another one accepts: for a setting of its own, or for a fault."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.model.derived import derive_once
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import RejectingSettings
from yrnode.model.text import shorten_names
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.avoidance import ReplicaEvidence, get_generation
from yrnode.policy.routing.rejections import (
    ADAPTERS,
    MIN_PROOF,
    Rejection,
    count_different,
    list_explanations,
    list_rejections,
)


@derive_once
def list_current_rejections(evidence: ReplicaEvidence) -> list[Rejection]:
    """List the client errors of ranks that still run, in comparison with a revision that still runs."""

    def is_current(rejection: Rejection) -> bool:
        rejected, accepted = rejection.rejected, rejection.accepted
        other = get_group_record(accepted.group, evidence.facts)
        is_running = rejected.generation == get_generation(rejected.group, evidence.facts)
        return is_running and other is not None and other.rollout.revision == accepted.revision

    return [each for each in list_rejections(evidence.requests) if not each.is_server_error and is_current(each)]


def list_unexplained_rejections(evidence: ReplicaEvidence) -> list[Rejection]:
    """List the requests that a replica with equal settings has accepted."""
    return [each for each, names in _explain_rejections(evidence) if not names]


def find_rejecting_settings(evidence: ReplicaEvidence) -> Iterator[RejectingSettings]:
    """Find the settings for which groups reject requests that a replica accepts."""
    explained = (((each.rejected.group, names), each) for each, names in _explain_rejections(evidence) if names)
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
