"""Detect that the wall clock was changed, the machine was suspended, or the daemon did not run for a while.

No decision depends on the wall clock. After a suspension or a stall, all check results are outdated: they are
discarded, and nothing is decided until new ones have arrived.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import unknown
from yrnode.model.event import EventType
from yrnode.model.message import Message
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

JUMP_S = 1.0
"""A clock that is only slewed changes by less than a millisecond between two reconciles."""
STALL_THRESHOLD_S = 5.0
"""Reconciles are at most a second apart."""
RECHECK_PERIOD_S = 3.0
"""How long nothing is decided after a stall. Reading etcd and the first checks take less."""


@dataclass(frozen=True)
class ClockSample:
    """Seconds of the monotonic clock, of the boot clock, which also counts suspended time, and of the wall clock."""

    monotonic: float
    boot: float
    wall: float


def read_clocks() -> ClockSample:
    return ClockSample(time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), time.time())


class ClockMonitor:
    def __init__(
        self, node_state: NodeState, events: EventLog, read: Callable[[], ClockSample] = read_clocks
    ) -> None:
        self._node_state = node_state
        self._events = events
        self._read = read
        self._previous: ClockSample | None = None
        self._rechecked_at = float("-inf")
        node_state.wall_offset_s = time.time() - time.monotonic()

    def check_clocks(self) -> bool:
        """Compare the clocks with the previous reconcile. Return whether the check results are up to date."""
        now = self._read()
        previous = self._previous or now
        self._previous = now
        elapsed_s = now.monotonic - previous.monotonic
        suspended_s = now.boot - previous.boot - elapsed_s
        moved_s = now.wall - previous.wall - (now.boot - previous.boot)
        if abs(moved_s) >= JUMP_S or suspended_s >= JUMP_S:
            self._node_state.wall_offset_s = now.wall - now.monotonic
            self._node_state.clock_changes += 1
        if abs(moved_s) >= JUMP_S:
            self._emit_event(
                Message(
                    "wall clock moved by {:+.0f} s; components are not affected",
                    "系统时钟跳变 {:+.0f} 秒；组件不受影响",
                    moved_s,
                )
            )
        if suspended_s >= JUMP_S:
            reason = Message("machine suspended for {:.0f} s", "主机挂起了 {:.0f} 秒", suspended_s)
        elif elapsed_s >= STALL_THRESHOLD_S:
            reason = Message("yrnode stalled for {:.0f} s", "yrnode 停顿了 {:.0f} 秒", elapsed_s)
        else:
            return now.monotonic >= self._rechecked_at
        self._emit_event(Message("{}; check results discarded", "{}；已丢弃检查结果", reason))
        self._node_state.discard_check_results(
            unknown(Message("{}; not checked since", "{}；此后尚未检查", reason)), elapsed_s
        )
        self._node_state.resumed_at = now.monotonic
        self._rechecked_at = now.monotonic + RECHECK_PERIOD_S
        return False

    def _emit_event(self, message: str) -> None:
        self._events.emit("yrnode", EventType.CLOCK_CHANGED, Cause(Reason.CLOCK_CHANGED, message))
