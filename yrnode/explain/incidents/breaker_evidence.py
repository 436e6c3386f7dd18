"""What the circuit breaker of a rank shows about its external cache, and which ranks lack a breaker."""

from __future__ import annotations

from dataclasses import replace

from yrnode.explain.incidents.failing_features import SETTLE_S, add_error, clear_errors
from yrnode.model.cache_breaker import OPERATIONS, BreakerReport, CallCounts
from yrnode.model.cause import Cause, Reason
from yrnode.model.feature import FeatureError, FeatureEvidence
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.model.text import shorten_names


def add_report(
    evidence: FeatureEvidence, previous: BreakerReport, report: BreakerReport, now: float
) -> FeatureEvidence:
    """Return the evidence about the cache, updated with a new report of the circuit breaker.

    A closed breaker proves nothing, because its probe copies nothing to or from the device.
    """
    failed = dict(evidence.failed_operations)
    new_calls = {name: _count_new_calls(name, previous, report) for name in OPERATIONS}
    for name, calls in new_calls.items():
        if calls.failed:
            failed[name] = failed.get(name, 0) + 1
        elif calls.succeeded:
            failed.pop(name, None)
    loads = new_calls["load"]
    evidence = replace(evidence, failed_operations=failed)
    if report.is_open or any(calls.failed for calls in new_calls.values()):
        text = (
            report.last_error
            if failed
            else Message("its circuit breaker is open: {}", "其熔断器已打开：{}", report.last_error)
        )
        error = FeatureError(text, refutes_hits=loads.failed > 0)
        evidence = add_error(replace(evidence, works=False), error, now, is_early=False)
        # Unlike a log, the counts show that nothing has succeeded between two failures.
        is_repeated = _has_failed_again(evidence) and now - evidence.first_at >= SETTLE_S
        return replace(evidence, is_lasting=True) if is_repeated else evidence
    if now - evidence.last_at >= SETTLE_S:
        evidence = _end_errors(evidence)
    return replace(evidence, works=True) if loads.succeeded and not (failed or evidence.is_lasting) else evidence


def _count_new_calls(operation: str, previous: BreakerReport, report: BreakerReport) -> CallCounts:
    before = previous.calls.get(operation, CallCounts())
    after = report.calls.get(operation, CallCounts())
    return CallCounts(max(0, after.succeeded - before.succeeded), max(0, after.failed - before.failed))


def _has_failed_again(evidence: FeatureEvidence) -> bool:
    return any(count > 1 for count in evidence.failed_operations.values())


def _end_errors(evidence: FeatureEvidence) -> FeatureEvidence:
    if not evidence.failed_operations:
        return clear_errors(evidence)
    if not _has_failed_again(evidence):
        # The next load may be far off, so only an operation that has failed again has to succeed first.
        return replace(evidence, is_lasting=False)
    return evidence


def detect_missing_breakers(snapshot: Snapshot) -> dict[str, Cause]:
    """Return a problem for each group that lacks a working circuit breaker.

    One is enough, because its ranks have started together and with the same settings.
    """
    lacking = group_pairs(
        (rank.restart_unit, (rank.name, rank.breaker.defect))
        for rank in snapshot.components.values()
        if rank.state in PAST_STARTUP and rank.breaker and rank.breaker.defect
    )
    found = {}
    for group, ((first, defect), *others) in lacking.items():
        message = Message("has no working circuit breaker for the external cache", "没有可用的外部缓存熔断器")
        if others:
            message += Message(", like {}", "，{} 同样如此", shorten_names([name for name, _ in others]))
        found[group] = Cause(Reason.NO_BREAKER, message, defect, first)
    return found
