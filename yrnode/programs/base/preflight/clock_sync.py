"""Check that the system clock is synchronized, by whichever service (chrony, ntpd, timesyncd): the kernel knows."""

from __future__ import annotations

import ctypes
from dataclasses import dataclass

from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "clock"
STA_UNSYNC = 0x40
MAX_ERROR_S = 0.5
"""With a larger error, the logs of several nodes are hard to compare."""


class _Timex(ctypes.Structure):
    _fields_ = [
        ("modes", ctypes.c_uint),
        *((name, ctypes.c_long) for name in ("offset", "freq", "maxerror", "esterror")),
        ("status", ctypes.c_int),
        # Written by the kernel, not used here.
        ("rest", ctypes.c_long * 40),
    ]


@dataclass(frozen=True)
class ClockSync:
    """Whether the kernel's clock is synchronised. `error_s`: the estimated error of the clock."""

    synchronised: bool
    error_s: float


def read_clock_sync() -> ClockSync | None:
    """Read the state of the clock, or return None if the kernel does not report it, as in some containers."""
    # With modes 0, adjtimex changes nothing.
    timex = _Timex()
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.byref(timex))
    except (OSError, AttributeError):
        return None
    return None if state < 0 else ClockSync(not timex.status & STA_UNSYNC, timex.esterror / 1e6)


def check_clock_sync(context: PreflightContext) -> list[Finding]:
    return [evaluate_clock_sync(read_clock_sync(), len(context.host.cluster.nodes))]


def evaluate_clock_sync(sync: ClockSync | None, nodes: int) -> Finding:
    if sync is None:
        return Finding.not_applicable(NAME, "not reported by the kernel")
    if not sync.synchronised:
        if nodes == 1:
            return Finding.ok(NAME, "no time sync; matters only with several nodes")
        advice = "start chronyd, ntpd or systemd-timesyncd on the host: timedatectl set-ntp true"
        return Finding.warning(NAME, "no time sync", "the same time on all nodes", advice)
    error = f"estimated error {sync.error_s * 1000:.0f} ms"
    if sync.error_s > MAX_ERROR_S:
        advice = "check the time source: chronyc tracking, or timedatectl timesync-status"
        return Finding.warning(NAME, error, f"at most {MAX_ERROR_S * 1000:.0f} ms", advice)
    return Finding.ok(NAME, f"synchronized, {error}" if sync.error_s else "synchronized")
