"""The checks of a component, with the settings of the cluster file."""

from __future__ import annotations

import math
from dataclasses import replace

from yrnode.config.cluster import CheckSettings, Cluster
from yrnode.model.errors import UsageError
from yrnode.model.spec import SWITCHED_OFF, CheckSpec, ComponentSpec
from yrnode.programs.router import router_completion
from yrnode.programs.vllm.checks import answer_requests, cache_retrieval, canary, speed
from yrnode.programs.vllm.client import handshake

MAX_POLL_PERIOD_S = 1.0
ROUTER_TEST_PERIOD_S = 8.0
TIMEOUT_MARGIN_S = 5.0
"""Checks that send prompts have time limits of their own, which must expire first."""
PROCESS_CHECK = CheckSpec("process", "process", 1.0, 1.0, needs_corroboration=True, host_only=True)
"""Every component has it."""
ANSWER_CHECKS = ("answers", "speed", "template")
CHECKS_BY_KIND: dict[str, tuple[str, ...]] = {
    "etcd": ("process", "quorum", "read", "write", "alarms"),
    "worker": ("process", "liveness", "registration", "ring", "kv", "sockets", "peers"),
    "rank": (
        "process", "processes", "health", "engine", "progress", "generate", "sleep", "canary", "cache",
        *ANSWER_CHECKS,
    ),
    "router": ("process", "health", "completion"),
    "service": ("process", "health"),
}  # fmt: skip
"""Also of components that this node does not run."""
TEST_REQUEST_CHECKS = (
    "rank.canary", "rank.cache", "rank.generate", "rank.answers", "rank.speed", "rank.template", "router.completion",
)  # fmt: skip
"""They send requests as a client does, and can be switched off."""


def reject_unknown_checks(cluster: Cluster) -> None:
    """UsageError if `checks` of the cluster file names a check, or a setting of it, that does not exist."""
    known = [f"{kind}.{name}" for kind, names in CHECKS_BY_KIND.items() for name in names]
    errors = []
    for key, settings in cluster.checks.items():
        if key not in known:
            similar = [name for name in known if name.startswith(f"{key.partition('.')[0]}.")] or known
            errors.append(f"checks.{key}: there is no such check; write one of {', '.join(similar)}")
        elif settings.stall_timeout is not None and key != "rank.progress":
            errors.append(f"checks.{key}.stall_timeout: this check does not have it; remove it")
        elif settings.mode == "off" and key not in TEST_REQUEST_CHECKS:
            errors.append(f"checks.{key}.mode: only {', '.join(TEST_REQUEST_CHECKS)} can be off; write observe")
    if errors:
        raise UsageError(*errors)


def apply_check_settings(cluster: Cluster, spec: ComponentSpec) -> ComponentSpec:
    """Add the process check, and the periods, timeouts, thresholds and modes of the cluster file to all checks."""
    checks = (PROCESS_CHECK, *spec.checks)
    return replace(
        spec, checks=tuple(_configure_check(cluster, f"{spec.kind}.{check.name}", check) for check in checks)
    )


def _configure_check(cluster: Cluster, key: str, check: CheckSpec) -> CheckSpec:
    check = _configure_prompts(_apply_settings(check, cluster.checks.get(key)))
    # A rank that must get no canary must get no other prompt either.
    switches = (key, "rank.canary") if check.name in ("cache", *ANSWER_CHECKS) else (key,)
    off = next((name for name in switches if name in cluster.checks and cluster.checks[name].mode == "off"), None)
    return switch_off(check, f"{off} is switched off") if off else check


def get_router_test_period_s(cluster: Cluster) -> float:
    """Infinite if the test is switched off."""
    settings = cluster.checks.get("router.completion")
    if settings is None:
        return ROUTER_TEST_PERIOD_S
    return math.inf if settings.mode == "off" else settings.period or ROUTER_TEST_PERIOD_S


def switch_off(check: CheckSpec, reason: str) -> CheckSpec:
    """The canary keeps its mode, so that a frozen engine is still restarted if its requests do not move."""
    triggers_restart = check.triggers_restart and check.name == "canary"
    return replace(
        check, kind=SWITCHED_OFF, triggers_restart=triggers_restart, params={**check.params, "reason": reason}
    )


def _apply_settings(check: CheckSpec, settings: CheckSettings | None) -> CheckSpec:
    if settings is None:
        return check
    if check.name == "answers" and "mode" in settings.model_fields_set:
        check = replace(check, triggers_restart=True)
    if settings.stall_timeout is not None:
        check = replace(check, params={**check.params, "stall_timeout_s": settings.stall_timeout})
    return replace(
        check,
        period_s=settings.period or check.period_s,
        gate_period_s=min(check.gate_period_s, settings.period or check.gate_period_s),
        timeout_s=settings.timeout or check.timeout_s,
        failure_threshold=settings.failures or check.failure_threshold,
        success_threshold=settings.successes or check.success_threshold,
        triggers_restart=check.triggers_restart and settings.mode != "observe",
    )


def _configure_prompts(check: CheckSpec) -> CheckSpec:
    """The period of a check that sends prompts applies to an idle rank. It runs more often, to see whether another
    prompt is due, and takes as long as its prompts may."""
    if check.name == "canary":
        timeout_s = max(check.timeout_s, canary.FIRST_CANARY_TIMEOUT_S)
        if check.params["is_decode"]:
            timeout_s = handshake.ATTEMPTS * (check.timeout_s + timeout_s)
    elif check.kind == "cache-retrieval":
        # The first or a late long prompt, and a short one after it.
        factor = cache_retrieval.MAX_TIMEOUT_FACTOR + 2
        timeout_s = cache_retrieval.FIRST_PROMPT_TIMEOUT_S + factor * check.timeout_s
    elif check.name in ANSWER_CHECKS:
        timeout_s = answer_requests.STEP_TIMEOUT_FACTOR * check.timeout_s
    elif check.name == "completion":
        timeout_s = router_completion.PROBE_TIMEOUT_S
    else:
        return check
    # Without idle prompts, one is still sent when an engine seems to have stopped.
    idle_s = check.period_s if check.params.get("idle", True) else math.inf
    is_urgent = check.name not in ("speed", "template")
    return replace(
        check,
        period_s=min(MAX_POLL_PERIOD_S, check.period_s / 10) if is_urgent else check.period_s / speed.HURRY_FACTOR,
        timeout_s=timeout_s + TIMEOUT_MARGIN_S,
        params={**check.params, "idle_s": idle_s, "answer_s": check.timeout_s},
    )
