"""Decide when a failed component or group restarts.

The first restart is immediate. The next ones wait 1, 2, 4 s and so on, up to a maximum. They end only if the
configuration cannot work, if data is damaged, or if the cluster file sets a limit. Long delays are for starts that
fail: a group that has served comes back soon, because a single client can make it fail again and again.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from yrnode.model.cause import COUNTED_REASONS, HOST_PROBLEMS, REJECTIONS, Cause, Reason
from yrnode.model.facts import Facts, FactView, GroupView
from yrnode.model.limits import END
from yrnode.model.message import Message

FIRST_DELAY_S = 1.0
MAX_DELAY_AFTER_SERVING_S = 10.0
MAX_JITTER = 0.1
"""The largest random share that is added to a delay."""
RETRY_DELAY_S = 3.0
"""After a start that failed because of the host, for example a full disk."""
DAMAGED_DATA_RESTARTS = 2
"""etcd repairs some damage at its next start."""
HOST_CHECK = "host"
"""The check of the node that looks for the cause of a failed start."""


@dataclass(frozen=True)
class RestartDecision:
    """Whether and when a failed component or group restarts.

    `cause`: the failure, with what follows from it. `delay_s`: the time until the restart, or None if an operator has
    to act.
    """

    cause: Cause
    failure_count: int
    delay_s: float | None


def compute_backoff(failure_count: int, jitter: float, max_delay_s: float) -> float:
    """Return the delay in seconds after this many consecutive failures. `jitter` is in [0, 1)."""
    if failure_count <= 1:
        return 0.0
    # Limited before the power is computed, which could overflow.
    return min(FIRST_DELAY_S * 2.0 ** min(failure_count - 2, 64) * (1 + MAX_JITTER * jitter), max_delay_s)


def is_host_repaired(since: float, facts: Facts) -> bool:
    """Whether a fault of the host has ended after a delay began, which ends that delay."""
    history = facts.node_checks.get(HOST_CHECK)
    return history is not None and not history.failing and history.last_run_at >= since


def limit_group_delay(group: GroupView, max_delay_s: float) -> float:
    """Return the longest delay after a failure of the group's present generation."""
    if group.ready_since is not None:
        return min(max_delay_s, MAX_DELAY_AFTER_SERVING_S)
    # The failure count may be high after many good starts, so the delay grows from the last one.
    return min(max_delay_s, max(2 * group.record.backoff_s, MAX_DELAY_AFTER_SERVING_S))


def decide_restart(
    cause: Cause, failure_count: int, max_delay_s: float, facts: Facts, exemption: str = ""
) -> RestartDecision:
    """Count a failure, and decide whether and when the restart follows.

    `failure_count`: the count before this failure. `exemption`: why this one does not count, such as "it was a
    drill".
    """
    if cause.reason not in COUNTED_REASONS:
        return RestartDecision(cause, failure_count, RETRY_DELAY_S if cause.reason in HOST_PROBLEMS else 0.0)
    count = min(failure_count + 1, END - 1)
    limit = facts.settings.restart_limit
    is_damaged = cause.reason is Reason.DATA_CORRUPTED and count > DAMAGED_DATA_RESTARTS
    if cause.reason in REJECTIONS or is_damaged:
        return RestartDecision(cause, count, None)
    if exemption:
        delay_s = RETRY_DELAY_S if cause.reason is Reason.START_FAILED else 0.0
        return RestartDecision(
            _append(cause, Message("not counted, because {}", "不计入失败次数：{}", exemption)),
            failure_count,
            delay_s,
        )
    if limit is not None and count > limit:
        return RestartDecision(
            _append(cause, Message("restarts.limit of {} reached", "已达到 restarts.limit（{}）", limit)), count, None
        )
    delay_s = compute_backoff(count, facts.jitter, max_delay_s)
    if delay_s:
        cause = _append(
            cause,
            Message(
                "{} consecutive failures, restart delayed by {:.0f} s",
                "已连续失败 {} 次，重启推迟 {:.0f} 秒",
                count,
                delay_s,
            ),
        )
    return RestartDecision(cause, count, delay_s)


def _append(cause: Cause, text: str) -> Cause:
    return replace(cause, message=Message("{}; {}", "{}；{}", cause.message, text))


def is_host_faulty(node: FactView) -> bool:
    """Whether a check of the host has found a possible cause of the failing starts."""
    history = node.node_checks.get(HOST_CHECK)
    return history is not None and history.failing
