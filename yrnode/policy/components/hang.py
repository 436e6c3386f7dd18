"""Detect components whose process runs, but does not work. `delivery.py` judges the engines of ranks.

A restart always needs two checks that fail together. One alone may have a harmless cause: a file that does not change
may be on a full disk, a slow answer may come from a busy server, and a stopped process may be in a debugger.
"""

from __future__ import annotations

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckStatus
from yrnode.model.facts import ComponentView
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec


def find_hang(component: ComponentView) -> Cause | None:
    """Return why the running instance hangs, if it does: a check has reached its threshold, and one that confirms it
    fails now."""
    for first in component.spec.checks:
        if not first.confirmed_by or not _shows_hang(first, component.checks[first.name]):
            continue
        for second in component.spec.checks:
            result = component.checks[second.name].last_result
            if second.name in first.confirmed_by and _confirms_hang(second, component.checks[second.name]):
                message = Message(
                    "hangs: checks {} and {} fail together", "挂起：{} 和 {} 检查同时失败", first.name, second.name
                )
                detail = Message("{}; {}", "{}；{}", component.checks[first.name].last_result.detail, result.detail)
                return Cause(Reason.HUNG, message, detail, component.name)
    return None


def _shows_hang(check: CheckSpec, history: CheckHistory) -> bool:
    result = history.last_result
    is_to_blame = check.hang_measurement is None or check.hang_measurement in result.measurements
    return check.triggers_restart and history.failing and result.status is CheckStatus.FAIL and is_to_blame


def _confirms_hang(check: CheckSpec, history: CheckHistory) -> bool:
    is_failing = history.last_result.status is CheckStatus.FAIL
    return check.triggers_restart and is_failing and history.consecutive_failures >= check.confirming_failures
