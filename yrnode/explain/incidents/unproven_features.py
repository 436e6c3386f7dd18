"""A feature that has not been seen to work, and for which the log has errors, is a problem.

Neither half is enough: many features cannot be tested, and those that work also log errors.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.feature import Feature, FeatureError, FeatureEvidence
from yrnode.model.group import Phase
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.policy.ranks.stuck_starts import list_involved_groups

FIRST_TESTS_S = 40.0
"""For so long after readiness, a single error counts, and the first tests may still outweigh it."""
SETTLE_S = 15.0
"""The counters of a rank, and the checks of its dependencies, may lag behind its log by this much."""
REPEATED_ERRORS = 3
FORGET_S = 600.0
"""Longer than the longest pause between two tests of the cache."""


def add_error(evidence: FeatureEvidence, error: FeatureError, now: float, *, is_early: bool) -> FeatureEvidence:
    """`is_early`: it was logged in the start of the instance, or in its first tests."""
    first_at = evidence.first_at if evidence.error else now
    count = evidence.error_count + 1
    is_repeated = count >= REPEATED_ERRORS and now - first_at >= SETTLE_S
    is_expected = error.is_expected_once and count == 1
    return replace(
        evidence,
        # Each new text of a problem is written to etcd.
        error=evidence.error if evidence.is_lasting else error.text,
        error_count=count,
        first_at=first_at,
        last_at=now,
        is_lasting=evidence.is_lasting or is_repeated or (is_early and not is_expected),
        refuted_at=now if error.refutes_hits else evidence.refuted_at,
    )


def add_hits(evidence: FeatureEvidence, hits: float, now: float) -> FeatureEvidence:
    """`hits`: since the start. They prove the feature if the next reading of the log has no failed load either."""
    if now - evidence.refuted_at < SETTLE_S:
        return replace(evidence, hits=hits, refuted_hits=hits)
    if min(hits, evidence.hits) > evidence.refuted_hits:
        return FeatureEvidence(evidence.feature, works=True)
    return replace(evidence, hits=hits)


def forget_errors(evidence: FeatureEvidence, now: float, *, is_excused: bool) -> FeatureEvidence:
    """Drop errors that have ended long ago, or that the fault of a dependency explains."""
    if is_excused or now - evidence.last_at >= FORGET_S:
        return replace(evidence, error="", error_count=0, is_lasting=False)
    return evidence


def list_ready_dependencies(rank: ComponentView, snapshot: Snapshot) -> set[tuple[str, str, int]]:
    """The group, node and generation of the ready workers, and of the ready ranks with which it exchanges blocks."""
    return {
        (group, node, report.generation)
        for group in (CACHE_GROUP, *list_involved_groups(rank.restart_unit, snapshot))
        for node, report in snapshot.cluster.phase_reports(group).items()
        if report.phase is Phase.READY and node in snapshot.cluster.nodes
    }


def has_cache_fault(snapshot: Snapshot) -> bool:
    """Whether this node's worker is out of order, or fails to reach etcd or the other workers."""
    for worker in (view for view in snapshot.components.values() if view.tier is Tier.CACHE):
        has_failure = any(history.consecutive_failures for history in worker.checks.values())
        if has_failure or worker.state is not ComponentState.READY or not snapshot.etcd_available:
            return True
    return False


def qualify_result(rank: ComponentView, check: str, result: CheckResult) -> CheckResult:
    """The check of the cache sees only the counter of hits, which also rises if their load fails."""
    evidence = rank.features.get(Feature.CACHE)
    if check == "cache" and evidence and evidence.error and result.shown_status is CheckStatus.OK:
        return replace(result, detail=f"{result.detail}; but its log has errors for the cache", is_tested=False)
    return result


def describe_feature(name: str) -> str:
    return f"its {name} has not been seen to work, and its log has errors for it"


def detect_failing_features(snapshot: Snapshot) -> dict[str, Cause]:
    """One problem for each group and feature, because its ranks usually log the same."""
    found: dict[str, Cause] = {}
    for rank in snapshot.components.values():
        if rank.state is not ComponentState.READY or snapshot.now - (rank.ready_at or 0.0) < FIRST_TESTS_S:
            continue
        for feature, evidence in rank.features.items():
            if evidence.is_lasting and snapshot.now - evidence.first_at >= SETTLE_S:
                cause = Cause(Reason.FEATURE_FAILS, describe_feature(feature.value), evidence.error, rank.name)
                found.setdefault(f"{rank.restart_unit} {feature.value}", cause)
    return found
