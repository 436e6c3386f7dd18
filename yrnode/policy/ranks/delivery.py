"""Judge a rank by two questions: is anything asked of it, and does it deliver?

1. A rank that does not deliver is unhealthy at once, which ends SERVING.
2. What delivers is not restarted: a timeout is queueing while work is done.
3. What does not deliver is restarted at a limit. A frozen or idle process shortens it, as does a failed step.
4. Every excuse has a name and a deadline (`excuses.py`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_params import ProgressParams
from yrnode.model.check_result import CheckName, CheckStatus, Measurements
from yrnode.model.facts import ComponentView, Facts
from yrnode.model.feature import Feature
from yrnode.model.known_errors import is_victim
from yrnode.model.lifecycle import Tier
from yrnode.model.limits import DAY_S
from yrnode.model.message import Message, join_messages
from yrnode.policy.ranks import excuses
from yrnode.policy.ranks.error_causes import classify_rank_error
from yrnode.policy.ranks.stall_limit import FULL_CACHE, compute_limit

MISSED_CANARIES = 2
"""Unanswered test requests that prove a hang of processes without CPU time, or after a worker's exception."""
LOST_RETRIEVALS = 3
"""Unanswered prompts that the external cache holds. The timeout doubles with each of them."""
ERRORS_S = 10.0
"""How long every test request must have failed."""
START_ERRORS_S = 60.0
"""The same during a start, when other groups may not be ready for it."""
UNTESTED_FROZEN_S = 30.0
"""Without test requests: an engine that is frozen or has raised hangs if nothing has moved for this long."""
FAILED_LOAD_S = 30.0
"""How long a failed load from the external cache explains the errors of clients."""
START_FAULT_S = 10.0
"""During a start: how long a process may be stopped, or the server may outlive it. Its own exit explains more."""


@dataclass(frozen=True)
class Symptom:
    """A sign that a rank does not deliver, and how long it has lasted.

    `cause`: that of the restart after `limit_s`, unless one of the `checks` only observes.
    """

    message: str
    cause: Cause
    lasted_s: float
    limit_s: float
    checks: tuple[CheckName, ...]


def find_fault(rank: ComponentView, facts: Facts) -> Cause | None:
    """Return why a rank that was ready does not deliver. The cause is a failure once it justifies a restart."""
    if frozen := _find_frozen_engine(rank, facts):
        return frozen
    if "asleep" in rank.get_result("sleep").measurements:
        return Cause(Reason.ASLEEP, Message("is {}", "{}", rank.get_result("sleep").detail), "", rank.name)
    if excuses.waits_for_recovery(rank, facts):
        return None
    symptoms = (
        _find_silence,
        _find_errors,
        _find_failed_health,
        _find_failing_clients,
        _find_stuck_clients,
        _find_stuck_repetitions,
    )
    found = [_evaluate(symptom, rank, facts) for find in symptoms if (symptom := find(rank, facts))]
    cause = next((cause for cause in found if cause.is_failure), found[0] if found else None)
    return cause or _find_lost_cache_connection(rank, facts)


def find_exit_in_start(rank: ComponentView, facts: Facts) -> Cause | None:
    """Return a cause if the server of a starting rank has outlived a process of its engine."""
    processes = rank.checks.get("processes")
    has_lost_process = processes and processes.failing and facts.now - processes.failing_since >= START_FAULT_S
    if not has_lost_process or not rank.may_restart_for("processes"):
        return None
    detail = rank.get_result("processes").detail
    return classify_rank_error(
        Cause(Reason.START_FAILED, Message("lost a process of its engine", "丢失了一个引擎进程"), detail, rank.name)
    )


def find_start_failure(rank: ComponentView, facts: Facts) -> Cause | None:
    """Return why a start need not wait for its timeout. One that computes may be compiling, and has all that time."""
    if exited := find_exit_in_start(rank, facts):
        return exited
    plugins = rank.get_result("plugins")
    if "ends_start" in plugins.measurements:
        return Cause(
            Reason.CONFIGURATION,
            Message("must not serve without yrnode's plug-ins", "缺少 yrnode 的插件，不得提供服务"),
            plugins.detail,
            rank.name,
        )
    engine = rank.get_result("engine")
    if engine.measurements.get("stopped_s", 0.0) >= START_FAULT_S and rank.may_restart_for("engine"):
        return Cause(
            Reason.HUNG, Message("hangs: it is frozen in its start", "挂起：启动过程中冻结"), engine.detail, rank.name
        )
    symptom = _find_errors(rank, facts)
    if symptom is not None:
        symptom = replace(symptom, limit_s=START_ERRORS_S)
    elif (silence := _find_silence(rank, facts)) and _is_group_idle(rank, facts):
        symptom = replace(silence, limit_s=_get_progress(rank).get("stall_limit_s", math.inf))
    if symptom is None or not (cause := _evaluate(symptom, rank, facts)).is_failure:
        return None
    return replace(cause, reason=Reason.START_FAILED)


def _evaluate(symptom: Symptom, rank: ComponentView, facts: Facts) -> Cause:
    excuse = excuses.find_excuse(rank, facts)
    limit_s = max(symptom.limit_s, excuse.limit_s if excuse else 0.0)
    if not rank.may_restart_for(*symptom.checks):
        outlook = Message("no restart: a check has mode observe", "不会重启：有检查处于 observe 模式")
    elif limit_s == math.inf:
        outlook = Message("no restart: the requests may be faulty", "不会重启：可能是请求本身有误")
    elif symptom.lasted_s < limit_s and facts.settings.only_exits:
        outlook = Message("no restart: restarts.only_exits is on", "不会重启：已开启 restarts.only_exits")
    elif symptom.lasted_s < limit_s:
        outlook = Message("restart after {:.0f} s", "持续 {:.0f} 秒后将重启", limit_s) + (
            Message(", since {}", "，因为{}", excuse.reason) if excuse else ""
        )
    else:
        return symptom.cause
    # The next stall limit matters only after the restart.
    seen = _get_missed_tests(rank)[1] if symptom.cause.stalled_s else symptom.cause.detail
    detail = Message("{}; {}", "{}；{}", outlook, seen)
    return Cause(Reason.NOT_ANSWERING, symptom.message, detail, rank.name, is_symptom=symptom.cause.is_symptom)


def _find_frozen_engine(rank: ComponentView, facts: Facts) -> Cause | None:
    if not rank.has_failed("engine") or not rank.may_restart_for("engine", "progress", "canary"):
        return None
    if excuses.waits_for_recovery(rank, facts) and excuses.may_block_in_recovery(rank, facts):
        return None
    engine = rank.get_result("engine")
    (missed, test) = _get_missed_tests(rank)
    # Only the head sees the requests of a headless rank, and only this node its stopped process.
    is_headless = "progress" not in rank.checks
    stopped_s = engine.measurements.get("stopped_s", 0.0)
    stalled_s = stopped_s if is_headless else _get_progress(rank).get("stalled_s", 0.0)
    if not missed and not (_is_untested(rank) and stalled_s >= UNTESTED_FROZEN_S):
        return None
    second = test if missed else Message("no progress for {:.0f} s", "已 {:.0f} 秒没有进展", stalled_s)
    return Cause(
        Reason.HUNG,
        Message("hangs: its engine is frozen", "挂起：引擎已冻结"),
        Message("{}; {}", "{}；{}", engine.detail, second),
        rank.name,
    )


def _find_silence(rank: ComponentView, facts: Facts) -> Symptom | None:
    """Demand without work. An answered canary would have been work."""
    progress = _get_progress(rank)
    (missed, test) = _get_missed_tests(rank)
    if "stalled_s" not in progress or not (missed or _is_untested(rank)):
        return None
    is_idle = missed >= MISSED_CANARIES and _is_group_idle(rank, facts)
    is_proven = is_idle or _hangs_after_exception(rank, facts)
    if "queued" in progress and not is_proven:
        return None
    cause = _explain_silence(rank, test, is_idle, facts)
    message = Message("answers nothing: {}", "不响应任何请求：{}", cause.message)
    limit_s = 0.0 if is_proven else progress["stall_limit_s"]
    cause = replace(cause, message=Message("hangs: {}", "挂起：{}", cause.message))
    return Symptom(message, cause, progress["stalled_s"], limit_s, ("engine", "progress", "canary"))


def _hangs_after_exception(rank: ComponentView, facts: Facts) -> bool:
    """Whether the rank hangs after an exception.

    A step has failed and no work has followed, so the stall is neither a long prompt nor a compilation.
    """
    if "raised" not in rank.get_result("engine").measurements:
        return False
    group = facts.groups.get(rank.restart_unit)
    if group is not None and group.record.recovery.count:
        # A recovery inside the engines has handled an exception, and the step after it may be a long one.
        return False
    if _is_untested(rank):
        return _get_progress(rank)["stalled_s"] >= UNTESTED_FROZEN_S
    return _get_missed_tests(rank)[0] >= MISSED_CANARIES


def _explain_silence(rank: ComponentView, test: str, is_idle: bool, facts: Facts) -> Cause:
    progress = _get_progress(rank)
    members = _list_group_members(rank, facts)
    stall = Message("no progress for {:.0f} s", "已 {:.0f} 秒没有进展", progress["stalled_s"])
    if _hangs_after_exception(rank, facts):
        exception = rank.get_result("engine").detail
        raised = classify_rank_error(
            Cause(
                Reason.HUNG,
                Message("{} after a worker's exception", "worker 抛出异常后{}", stall),
                exception,
                rank.name,
            )
        )
        return replace(raised, is_symptom=is_victim(raised.error))
    if "server_busy" in rank.get_result("engine").measurements and rank.fails_now("health"):
        return Cause(
            Reason.HUNG,
            Message("its API server is busy and uses CPU, {}", "其 API 服务进程持续占用 CPU，{}", stall),
            test,
            rank.name,
        )
    if progress.get("cache_usage", 0.0) >= FULL_CACHE and not progress["running"]:
        cache = Message(
            "KV cache {:.0f} % full, 0 running, {:.0f} waiting",
            "KV cache 使用率 {:.0f} %，0 个请求在运行，{:.0f} 个在等待",
            100 * progress["cache_usage"],
            progress["waiting"],
        )
        return Cause(Reason.HUNG, Message("{}, {}", "{}，{}", cache, stall), test, rank.name)
    # The ranks of a group step together, so a request to one of them stalls all.
    count = sum(_get_progress(member).get("in_flight", 0.0) for member in members)
    stall += (
        Message(" with 1 request in flight", "，有 1 个在途请求")
        if count == 1
        else Message(" with {:.0f} requests in flight", "，有 {:.0f} 个在途请求", count)
    )
    cause = Cause(Reason.HUNG, stall, test, rank.name, is_symptom=True)
    if is_idle:
        return replace(cause, message=Message("no CPU time and {}", "未使用 CPU，且{}", stall))
    if frozen := [
        Message("{}: {}", "{}：{}", m.name, m.get_result("engine").detail) for m in members if m.fails_now("engine")
    ]:
        return replace(cause, detail=join_messages("; ", [*frozen, test]))
    limit_s = progress["stall_limit_s"]
    next_s = compute_limit(rank.spec.get_params("progress", ProgressParams)["stall_timeout_s"], limit_s)
    advice = (
        Message("the next limit is {:.0f} s", "下次的时限为 {:.0f} 秒", next_s)
        if next_s > limit_s
        else Message("raise stall_timeout", "请调高 stall_timeout")
    )
    detail = Message(
        "in case of a long prompt or a compilation, {}; {}", "若原因是长提示词或编译，{}；{}", advice, test
    )
    return replace(cause, detail=detail, stalled_s=min(limit_s, DAY_S))


def _find_errors(rank: ComponentView, _: Facts) -> Symptom | None:
    """Test requests that fail in a row. The canary passes as soon as the request of a client succeeds."""
    result = rank.get_result("canary")
    if "errors_s" not in result.measurements:
        return None
    cause = Cause(Reason.CHECK_FAILED, Message("answers only with errors", "只返回错误"), result.detail, rank.name)
    # Clients with pauses between their requests get the time to refute the test.
    lasted_s = 0.0 if "clients_succeed" in result.measurements else result.measurements["errors_s"]
    return Symptom(cause.message, cause, lasted_s, ERRORS_S, ("canary",))


def _find_failed_health(rank: ComponentView, facts: Facts) -> Symptom | None:
    """Return a symptom if the rank has failed the check `health`.

    An API server that computes without answering is silent, and gets the stall limit.
    """
    result = rank.get_result("health")
    is_busy = "timed_out" in result.measurements and "server_busy" in rank.get_result("engine").measurements
    if not rank.has_failed("health") or is_busy or "works" in _get_progress(rank):
        return None
    cause = Cause(Reason.CHECK_FAILED, Message("failed check health", "未通过 health 检查"), result.detail, rank.name)
    return Symptom(cause.message, cause, facts.now - rank.checks["health"].failing_since, 0.0, ("health",))


def _find_failing_clients(rank: ComponentView, facts: Facts) -> Symptom | None:
    """Return a symptom if the rank fails its clients, while only tests succeed.

    That is a fault of the rank if clients were served until then.
    """
    progress = _get_progress(rank)
    # Without a result of the canary, the errors may be those of a full queue.
    if "failing_s" not in progress or not (rank.get_result("canary").status is CheckStatus.OK or _is_untested(rank)):
        return None
    cache = rank.features.get(Feature.CACHE)
    if rank.active_breaker and cache and facts.now - cache.refuted_at < FAILED_LOAD_S:
        # The rank would answer their retries, because each failed load opens its circuit breaker.
        return None
    message = Message("answers clients only with errors", "对客户端只返回错误")
    cause = Cause(Reason.CHECK_FAILED, message, rank.get_result("progress").detail, rank.name, still_answers=True)
    limit_s = progress["stall_limit_s"] if "succeeded_before" in progress else math.inf
    return Symptom(message, cause, progress["failing_s"], limit_s, ("progress", "canary"))


def _find_stuck_clients(rank: ComponentView, facts: Facts) -> Symptom | None:
    """Return a symptom if several requests wait, and only tests get responses, even if not all of them.

    Requests that a relay will repeat count only if new ones stall too. The restart then waits for the repetitions.
    """
    progress = _get_progress(rank)
    backlog_s = progress.get("backlog_s", 0.0)
    awaits_repetitions = "stalls_new_requests" in progress
    if not awaits_repetitions:
        backlog_s = progress.get("unreported_s", backlog_s)
    lasted_s = min(progress.get("requests_stalled_s", 0.0), backlog_s)
    canary = rank.get_result("canary")
    if not lasted_s or not (canary.status is CheckStatus.OK or "missed" in canary.measurements):
        return None
    message = Message("several requests have not finished for {:.0f} s", "多个请求已 {:.0f} 秒未完成", lasted_s)
    hint = (
        Message("; they may wait for the external cache", "；它们可能在等待外部缓存")
        if rank.spec.uses_external_cache
        else ""
    )
    detail = rank.get_result("progress").detail + hint
    cause = Cause(Reason.HUNG, Message("hangs: {}", "挂起：{}", message), detail, rank.name, still_answers=True)
    cause = _find_lost_cache_connection(rank, facts) or cause
    limit_s = progress["stall_limit_s"] * (2 if awaits_repetitions else 1)
    return Symptom(
        Message("answers only tests: {}", "只响应测试请求：{}", message),
        cause,
        lasted_s,
        limit_s,
        ("progress", "canary"),
    )


def _find_stuck_repetitions(rank: ComponentView, _: Facts) -> Symptom | None:
    """Return a symptom if the relay has had the time to repeat the stuck requests, and no client is served."""
    progress = rank.get_result("progress")
    if not (lasted_s := progress.measurements.get("stuck_again_s")):
        return None
    message = Message(
        "requests have been stuck for {:.0f} s, also new attempts", "请求已卡住 {:.0f} 秒，重试也是如此", lasted_s
    )
    cause = Cause(
        Reason.HUNG, Message("hangs: {}", "挂起：{}", message), progress.detail, rank.name, still_answers=True
    )
    return Symptom(
        Message("answers only tests: {}", "只响应测试请求：{}", message), cause, lasted_s, 0.0, ("progress", "canary")
    )


def _find_lost_cache_connection(rank: ComponentView, facts: Facts) -> Cause | None:
    """Return a cause if the rank has lost its connection to the cache.

    Requests with cache hits then wait for ever, test prompts too. Others get responses, so the rank is not silent.
    """
    progress = _get_progress(rank)
    backlog_s = progress.get("backlog_s", 0.0)
    if rank.get_result("cache").measurements.get("lost", 0.0) < LOST_RETRIEVALS or not backlog_s:
        return None
    if rank.active_breaker and rank.active_breaker.is_open:
        # No test can have the hit that would reset the count, and new requests do not wait for the cache.
        return None
    excuse = excuses.find_excuse(rank, facts)
    if backlog_s < max(progress["stall_limit_s"], excuse.limit_s if excuse else 0.0):
        return None
    checks: tuple[CheckName, ...] = "cache", "progress", "canary"
    if rank.get_result("canary").status is not CheckStatus.OK or not rank.may_restart_for(*checks):
        return None
    detail = join_messages("; ", (Message("{}: {}", "{}：{}", name, rank.get_result(name).detail) for name in checks))
    stuck = Message(
        "requests with external cache hits have not finished for {:.0f} s",
        "命中外部缓存的请求已 {:.0f} 秒未完成",
        backlog_s,
    )
    users = [other for other in facts.components.values() if "cache" in other.checks]
    workers = [other.name for other in facts.components.values() if other.tier is Tier.CACHE]
    if len(users) > 1 and workers and all("lost" in user.get_result("cache").measurements for user in users):
        return Cause(
            Reason.HUNG,
            Message("does not serve the ranks: their {}", "未向 rank 提供服务：{}", stuck),
            detail,
            workers[0],
            still_answers=True,
        )
    return Cause(
        Reason.HUNG,
        Message("has lost its connection to the cache: {}", "与缓存的连接已断开：{}", stuck),
        detail,
        rank.name,
        still_answers=True,
    )


def _get_progress(rank: ComponentView) -> Measurements:
    return rank.get_result("progress").measurements


def _is_untested(rank: ComponentView) -> bool:
    return "refused" in rank.get_result("canary").measurements


def _get_missed_tests(rank: ComponentView) -> tuple[float, str]:
    """Return how many tests in a row had no answer, and the detail of the last one."""
    if _is_untested(rank) and rank.fails_now("generate") and rank.may_restart_for("generate"):
        # Only its failure counts: vLLM's own test passes without a forward pass in a group with experts.
        return rank.checks["generate"].consecutive_failures, rank.get_result("generate").detail
    canary = rank.get_result("canary")
    return canary.measurements.get("missed", 0.0), canary.detail


def _is_group_idle(rank: ComponentView, facts: Facts) -> bool:
    """Whether no rank of the group here uses CPU time. A single idle rank may only be waiting for another one."""
    return all("no_cpu" in member.get_result("engine").measurements for member in _list_group_members(rank, facts))


def _list_group_members(rank: ComponentView, facts: Facts) -> list[ComponentView]:
    """Return the members of the rank's group on this node, without lost ranks, whose checks are outdated."""
    group = facts.groups.get(rank.spec.group or "")
    members = facts.list_remaining_members(group) if group else []
    return [member for member in members if member.tier is Tier.ENGINE] or [rank]
