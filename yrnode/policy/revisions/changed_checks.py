"""Keep the previous limits of a check until it has passed with the stricter new ones. Looser ones act at once.

Example: the canary's timeout changes from 10 s to 10 ms. Canaries still get 10 s, so a hang is detected and a start
completes. They take 80 ms, so the new timeout never acts, and the status shows a problem. A timeout of 1 s would act
after the first canary.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.check_params import TimingParams
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.facts import ComponentView
from yrnode.model.spec import CheckLimits, CheckSpec, ComponentSpec
from yrnode.policy.ranks.stall_limit import STALL_PERIODS

TIMEOUT_SHARE = 0.5
"""A result has to arrive within this share of the new timeout. Some checks give a request no more."""


def get_limits(check: CheckSpec) -> CheckLimits:
    answer_s = check.get_params(TimingParams).get("answer_s", 0.0)
    stall_s = check.get_params(TimingParams).get("stall_timeout_s", 0.0)
    return CheckLimits(check.timeout_s, answer_s, stall_s, check.failure_threshold, check.triggers_restart)


def postpone_limits(
    spec: ComponentSpec, view: ComponentView | None, acting: Mapping[str, Mapping[str, CheckLimits]]
) -> ComponentSpec:
    """Return the spec with the limits that may act. `acting`: the present ones, by component and check."""
    if view is not None and view.spec is spec:
        return spec
    # A new rank begins with the limits of another one.
    similar = (limits for name, limits in acting.items() if name.startswith(f"{spec.kind}/"))
    previous = acting.get(spec.name) or next(similar, {})
    results = {name: history.last_result for name, history in view.checks.items()} if view else {}
    checks = tuple(
        _loosen_check(check, previous[check.name])
        if check.name in previous
        and check.off_reason is None
        and not _has_passed(check, previous[check.name], results.get(check.name))
        else check
        for check in spec.checks
    )
    if checks == spec.checks:
        return spec
    postponed = replace(spec, checks=checks)
    return view.spec if view is not None and view.spec == postponed else postponed


def _has_passed(check: CheckSpec, old: CheckLimits, result: CheckResult | None) -> bool:
    """Whether a result under the old limits also meets the new ones."""
    new = get_limits(check)
    if result is None or result.status is not CheckStatus.OK:
        return False
    # The check cannot distinguish a shorter stall from normal work.
    if new.stall_timeout_s < min(old.stall_timeout_s, STALL_PERIODS * check.period_s):
        return False
    if new.answer_s:
        return new.answer_s >= old.answer_s or 0 < result.waited_s <= TIMEOUT_SHARE * new.answer_s
    return new.timeout_s >= old.timeout_s or max(result.duration_s, result.waited_s) <= TIMEOUT_SHARE * new.timeout_s


def _loosen_check(check: CheckSpec, old: CheckLimits) -> CheckSpec:
    new = get_limits(check)
    stall_s = max(new.stall_timeout_s, old.stall_timeout_s)
    limits = TimingParams(answer_s=max(new.answer_s, old.answer_s), stall_timeout_s=stall_s)
    loose = replace(
        check,
        timeout_s=max(check.timeout_s, old.timeout_s),
        failure_threshold=max(check.failure_threshold, old.failure_threshold),
        triggers_restart=check.triggers_restart and old.triggers_restart,
        params={key: limits.get(key, value) for key, value in check.params.items()},
    )
    return check if loose == check else replace(loose, postponed=new)
