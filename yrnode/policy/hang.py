"""Detect components whose process runs, but does not work.

A restart always needs two checks that fail together. One alone may have a harmless cause: a file that does not change
may be on a full disk, a slow answer may come from a busy server, and a stopped process may be in a debugger.
"""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName, CheckResult, CheckStatus
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.limits import DAY_S
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.policy.group.engine_recovery import find_engine_fault

CORROBORATING_CHECKS: dict[str, tuple[tuple[CheckName, CheckName], ...]] = {
    "etcd": (("process", "read"),),
    "worker": (("liveness", "process"), ("liveness", "kv")),
    "rank": (("process", "health"),),
    "router": (("process", "health"),),
}
"""By kind of component: a check that has reached its failure threshold, and another that fails now."""

MISSED_CANARIES = 2
"""Unanswered test requests that prove a hang, if no process is seen to be stopped."""
LOST_RETRIEVALS = 3
"""Unanswered prompts that the external cache holds. The timeout doubles with each of them."""
REJECTED_CANARY_STALL_S = 30.0
"""For a server that rejects test requests: a stopped engine hangs if its requests have not moved for this long."""
CACHE_SETTLED_S = 60.0
"""Ranks wait for a datasystem worker that does not answer. This long after its return they may still be slow."""
RECOVERY_SETTLED_S = 30.0
"""This long after a recovery inside the engines, the checks may still show its stall."""


def find_hang(component: ComponentView, snapshot: Snapshot) -> Cause | None:
    """Return why the running instance hangs, if it does."""
    for first, second in CORROBORATING_CHECKS.get(component.spec.kind, ()):
        both_fail = _has_reached_threshold(component, first) and _fails_now(component, second)
        if both_fail and _may_trigger_restart(component, first, second):
            detail = f"{_get_result(component, first).detail}; {_get_result(component, second).detail}"
            return Cause(Reason.HUNG, f"hangs: checks {first} and {second} fail together", detail, component.name)
    if "canary" not in component.checks:
        return None
    # A headless rank has no progress check. The head's covers it.
    progress: tuple[CheckName, ...] = ("progress",) if _has_check(component, "progress") else ()
    can_prove_engine_hang = _may_trigger_restart(component, "engine", "canary", *progress)
    cause = _find_engine_hang(component, snapshot) if can_prove_engine_hang else None
    if cause is None and _may_trigger_restart(component, "progress", "canary", "cache"):
        return _find_lost_cache_connection(component, snapshot)
    return cause


def _find_engine_hang(component: ComponentView, snapshot: Snapshot) -> Cause | None:
    engine, progress, test = (_get_result(component, name) for name in ("engine", "progress", "canary"))
    missed, stalled_s = test.measurements.get("missed", 0.0), progress.measurements.get("stalled_s", 0.0)
    is_refused = bool(test.measurements.get("refused"))
    if is_refused and _fails_now(component, "generate") and _may_trigger_restart(component, "generate"):
        # Only its failure counts: vLLM's own test passes without a forward pass in a group with experts.
        test, missed = _get_result(component, "generate"), component.checks["generate"].consecutive_failures
    if _waits_for_recovery(component, snapshot) and not _is_frozen_during_recovery(component, snapshot):
        return None
    if _has_reached_threshold(component, "engine"):
        if not _has_check(component, "progress"):
            # Only the head sees the requests of a headless rank, and only this node its stopped process.
            stalled_s = engine.measurements.get("stopped_s", 0.0)
        if not missed and not (is_refused and stalled_s >= REJECTED_CANARY_STALL_S):
            return None
        second = test.detail if missed else f"no progress for {stalled_s:.0f} s"
        return Cause(Reason.HUNG, "hangs: its engine is frozen", f"{engine.detail}; {second}", component.name)
    if missed < MISSED_CANARIES or not stalled_s or _waits_for_cache(component, snapshot):
        return None
    members = _list_group_members(component, snapshot)
    stall = f"no progress for {stalled_s:.0f} s with {_describe_requests(members)} in flight"
    # A rank that waits for another one uses no CPU time either. Only if none of them does, all hang.
    if all(_get_result(member, "engine").measurements.get("no_cpu") for member in members):
        return Cause(Reason.HUNG, f"hangs: no CPU time and {stall}", test.detail, component.name, is_symptom=True)
    limit_s = progress.measurements.get("stall_limit_s", 0.0)
    if stalled_s < limit_s:
        return None
    next_s = progress.measurements.get("next_stall_limit_s", 0.0)
    advice = f"the limit is now {next_s:.0f} s" if next_s > limit_s else "raise stall_timeout"
    frozen = [f"{m.name}: {_get_result(m, 'engine').detail}" for m in members if _fails_now(m, "engine")]
    detail = "; ".join([*(frozen or [f"in case it was a long prompt or a compilation, {advice}"]), test.detail])
    reached_s = 0 if frozen else min(limit_s, DAY_S)
    return Cause(Reason.HUNG, f"hangs: {stall}", detail, component.name, stalled_s=reached_s, is_symptom=True)


def _describe_requests(ranks: list[ComponentView]) -> str:
    """The ranks of a group step together, so a request to one of them stalls all."""
    count = sum(_get_result(rank, "progress").measurements.get("in_flight", 0.0) for rank in ranks)
    return "1 request" if count == 1 else f"{count:.0f} requests"


def _find_lost_cache_connection(component: ComponentView, snapshot: Snapshot) -> Cause | None:
    """Return a cause if several requests of a rank do not finish, while short test requests do.

    Corroborated by prompts from the cache that are not answered, or by no other request having moved for as long.
    """
    progress = _get_result(component, "progress").measurements
    backlog_s, limit_s = progress.get("backlog_s", 0.0), progress.get("stall_limit_s", 0.0)
    # The requests of a decode rank may wait for a prefill rank instead, which is no reason to restart this one.
    has_kv_source = any(check.params.get("kv_source") for check in component.spec.checks)
    requests_stalled = not has_kv_source and progress.get("requests_stalled_s", 0.0) >= limit_s
    if not backlog_s or backlog_s < limit_s or _get_result(component, "canary").status is not CheckStatus.OK:
        return None
    retrievals_fail = _get_result(component, "cache").measurements.get("lost", 0.0) >= LOST_RETRIEVALS
    if not (retrievals_fail or requests_stalled) or _waits_for_cache(component, snapshot):
        return None
    detail = "; ".join(f"{name}: {_get_result(component, name).detail}" for name in ("cache", "progress", "canary"))
    ranks = [other for other in snapshot.components.values() if _has_check(other, "cache")]
    workers = [other.name for other in snapshot.components.values() if other.tier is Tier.CACHE]
    if len(ranks) > 1 and workers and all(_get_result(rank, "cache").measurements.get("lost") for rank in ranks):
        message = f"does not serve the ranks: their requests with cache hits have not finished for {backlog_s:.0f} s"
        return Cause(Reason.HUNG, message, detail, workers[0], still_answers=True)
    requests = "requests with external cache hits" if retrievals_fail else "several requests"
    message = f"has lost its connection to the cache: {requests} have not finished for {backlog_s:.0f} s"
    return Cause(Reason.HUNG, message, detail, component.name, still_answers=True)


def _list_group_members(component: ComponentView, snapshot: Snapshot) -> list[ComponentView]:
    """The members of the component's group on this node, without lost ranks, whose checks are outdated."""
    group = snapshot.groups.get(component.spec.group or "")
    return (snapshot.list_remaining_members(group) if group else []) or [component]


def _waits_for_cache(component: ComponentView, snapshot: Snapshot) -> bool:
    if not component.spec.uses_external_cache:
        return False
    for worker in (other for other in snapshot.components.values() if other.tier is Tier.CACHE):
        if worker.state is not ComponentState.READY or _fails_now(worker, "kv") or _fails_now(worker, "liveness"):
            return True
        returned_at = worker.ready_at or 0.0
        if returned_at > (component.ready_at or 0.0) and snapshot.now - returned_at < CACHE_SETTLED_S:
            return True
    return False


def is_explained_by_recovery(check: str, component: ComponentView, snapshot: Snapshot) -> bool:
    """Whether the check is expected to fail, because the engine answers no request during a recovery."""
    return check in ("progress", "canary") and _waits_for_recovery(component, snapshot)


def _waits_for_recovery(component: ComponentView, snapshot: Snapshot) -> bool:
    """Whether the engine makes no progress because of a recovery, which has its own time limit.

    During a pause or an outage of etcd, the engines wait for a recovery that is not in the record yet.
    """
    group = snapshot.groups.get(component.spec.group or "")
    if group is None:
        return False
    recovery = group.record.recovery
    is_recent = recovery.count > 0 and snapshot.now - group.recovery_changed_at < RECOVERY_SETTLED_S
    return recovery.is_active or is_recent or find_engine_fault(group, snapshot) is not None


def _is_frozen_during_recovery(rank: ComponentView, snapshot: Snapshot) -> bool:
    """A process that is blocked in the kernel counts only while no lost rank and no instruction explains that."""
    if "stopped_s" in _get_result(rank, "engine").measurements:
        return True
    recovery = snapshot.groups[rank.restart_target].record.recovery
    return _has_reached_threshold(rank, "engine") and not recovery.ranks_to_remove and not recovery.request_id


def _may_trigger_restart(component: ComponentView, *names: CheckName) -> bool:
    """Whether the component has all these checks, and all of them may trigger a restart."""
    return {check.name for check in component.spec.checks if check.triggers_restart}.issuperset(names)


def _has_check(component: ComponentView, name: CheckName) -> bool:
    return any(check.name == name for check in component.spec.checks)


def _fails_now(component: ComponentView, name: CheckName) -> bool:
    return _get_result(component, name).status is CheckStatus.FAIL


def _has_reached_threshold(component: ComponentView, name: CheckName) -> bool:
    """Whether the check fails because of the component, and has reached its threshold."""
    history = component.checks.get(name)
    if history is None or not history.failing or history.last_result.status is not CheckStatus.FAIL:
        return False
    # If the liveness file cannot be written, the worker is not to blame.
    return name != "liveness" or "stale_s" in history.last_result.measurements


_NO_RESULT = CheckResult(CheckStatus.UNKNOWN, "no such check")


def _get_result(component: ComponentView, name: CheckName) -> CheckResult:
    history = component.checks.get(name)
    return _NO_RESULT if history is None else history.last_result
