"""A feature with repeated errors is a problem, until it is seen to work again.

One error is not enough, because features that work have some too. The errors of the cache come from the rank's
circuit breaker (`breaker_evidence.py`), and all others from the log.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckResult, CheckStatus, not_tested
from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature, FeatureError, FeatureEvidence
from yrnode.model.group import Phase
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.policy.ranks.stuck_starts import list_involved_groups

FIRST_TESTS_S = 40.0
"""For so long after readiness, a single error counts, and the first tests may still outweigh it."""
SETTLE_S = 15.0
"""The counters of a rank, and the checks of its dependencies, may lag behind its log by this much."""
REPEATED_ERRORS = 3
NEXT_SAVE_S = 45.0
"""Within this time a test has usually saved another prompt. The log does not show a save that succeeds."""
FORGET_S = 600.0
"""Longer than the longest pause between two tests of the cache."""


def add_error(evidence: FeatureEvidence, error: FeatureError, now: float, *, is_early: bool) -> FeatureEvidence:
    """Count an error of a feature, and decide whether it is lasting.

    `is_early`: it was logged in the start of the instance, or in its first tests.
    """
    if error.is_expected_when_full and evidence.works:
        return evidence
    counted = replace(
        evidence,
        # Each new text of a problem is written to etcd.
        error=evidence.error if evidence.is_lasting else error.text,
        error_count=evidence.error_count + 1,
        first_at=evidence.first_at if evidence.error else now,
        last_at=now,
        refuted_at=now if error.refutes_hits else evidence.refuted_at,
    )
    is_expected = evidence.works or (error.is_expected_once and counted.error_count == 1)
    if _is_repeated(counted) or (is_early and not is_expected):
        return replace(counted, works=False, is_lasting=True)
    return counted


def _is_repeated(evidence: FeatureEvidence) -> bool:
    return evidence.error_count >= REPEATED_ERRORS and evidence.last_at - evidence.first_at >= SETTLE_S


def add_hits(evidence: FeatureEvidence, hits: float, now: float) -> FeatureEvidence:
    """Add a sample of the cache hits since the start.

    New ones prove the feature if the next read of the log has no failed load.
    """
    # Old blocks still have hits while every save fails.
    has_failed_save = evidence.last_at > evidence.refuted_at and now - evidence.last_at < NEXT_SAVE_S
    if now - evidence.refuted_at < SETTLE_S or (has_failed_save and _is_repeated(evidence)):
        return replace(evidence, hits=hits, judged_hits=hits)
    confirmed_hits = min(hits, evidence.hits)
    if confirmed_hits <= evidence.judged_hits:
        return replace(evidence, hits=hits)
    proven = replace(evidence, works=True, is_lasting=False, hits=hits, judged_hits=confirmed_hits)
    return proven if has_failed_save else clear_errors(proven)


def forget_errors(evidence: FeatureEvidence, now: float, *, is_excused: bool) -> FeatureEvidence:
    """Drop errors that have ended long ago, or that the fault of a dependency explains."""
    return clear_errors(evidence) if is_excused or now - evidence.last_at >= FORGET_S else evidence


def clear_errors(evidence: FeatureEvidence) -> FeatureEvidence:
    return replace(evidence, error="", error_count=0, is_lasting=False, failed_operations={})


def list_ready_dependencies(rank: ComponentView, snapshot: Snapshot) -> set[tuple[str, str, int]]:
    """Return the group, node and generation of each ready worker, and of the ready ranks it exchanges blocks with."""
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
    """Correct a passed check of the cache with what the rank's log and circuit breaker show.

    The check of the cache sees only its own prompts, and a counter of hits that also rises if their load fails.
    """
    evidence = rank.features.get(Feature.CACHE)
    if check != "cache" or evidence is None or result.status is not CheckStatus.OK:
        return result
    breaker = rank.active_breaker
    if breaker and breaker.is_open:
        return not_tested(Message("its circuit breaker is open", "其熔断器已打开"))
    if evidence.error and not evidence.works:
        return replace(
            result,
            detail=Message("{}; but it reports cache errors", "{}；但它报告了缓存错误", result.detail),
            is_tested=False,
        )
    if breaker and evidence.works and not result.is_tested:
        loads = breaker.calls["load"].succeeded
        return replace(
            result,
            detail=Message("successful loads from the external cache: {}", "从外部缓存成功加载的次数：{}", loads),
            is_tested=True,
        )
    return result


def describe_feature(name: str) -> str:
    return Message("its {} fails", "其{}出错", name)


def detect_failing_features(snapshot: Snapshot) -> dict[str, Cause]:
    """Return one problem for each group and failing feature, because its ranks usually log the same."""
    found: dict[str, Cause] = {}
    for rank in snapshot.components.values():
        if rank.state is not ComponentState.READY or snapshot.now - (rank.ready_at or 0.0) < FIRST_TESTS_S:
            continue
        for feature, evidence in rank.features.items():
            if evidence.is_lasting and snapshot.now - evidence.first_at >= SETTLE_S:
                cause = Cause(Reason.FEATURE_FAILS, describe_feature(feature.value), evidence.error, rank.name)
                found.setdefault(f"{rank.restart_unit} {feature.value}", cause)
    return found
