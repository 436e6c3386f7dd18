"""End processes: SIGTERM first, SIGKILL for those that remain."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable, Iterable

from yrnode.process.pidfd import send_signal, use_pidfd
from yrnode.process.process_table import ProcessInfo, is_running, read_argv
from yrnode.relay.protocol.messages import ABORT_SIGNAL
from yrnode.util.loop_monitor import get_running_time

KILL_TIMEOUT_S = 5.0
_ABORT_TIMEOUT_S = 3.0
_KILL_PERIOD_S = 0.5
_REPEAT_PERIOD_S = 1.0
_TRACKER_TIMEOUT_S = 0.3
_MIN_POLL_S = 0.02
_MAX_POLL_S = 0.25

FindProcesses = Callable[[], list[ProcessInfo]]
"""Finds the processes that still have to end. Called in a thread: reading all processes of a large host takes
long."""


async def end_processes(
    processes: list[ProcessInfo],
    find: FindProcesses,
    grace_s: float,
    kill_s: float = KILL_TIMEOUT_S,
    *,
    repeat: bool = False,
    is_relay: bool = False,
) -> list[ProcessInfo]:
    """End `processes`, which `find` has returned, until it returns none. Returns those that remain.

    `repeat`: see `terminate_processes`. A relay gets a moment more, to end its requests with an error.
    """
    remaining = await terminate_processes(processes, find, grace_s, repeat=repeat)
    if remaining and is_relay:
        remaining = await terminate_all(remaining, find, _ABORT_TIMEOUT_S, ABORT_SIGNAL)
    return await kill_processes(remaining, find, kill_s)


async def terminate_processes(
    processes: list[ProcessInfo], find: FindProcesses, grace_s: float, *, repeat: bool = False
) -> list[ProcessInfo]:
    """Send SIGTERM and wait for up to `grace_s`. Returns the processes that remain.

    The leader of a session ends its own children, so they get no signal, unless their leader has already ended: then
    SIGTERM lets them release their devices. `repeat`: send it every second, because an engine that still loads may
    lose it. An engine that completes its last requests must not get it twice.
    """
    if not processes:
        return []
    leaders = {p.pid for p in processes if p.leads_session}
    receivers = [p for p in processes if p.pid in leaders or p.session_id not in leaders]
    signal_processes(receivers, signal.SIGTERM)
    deadline = get_running_time() + (0.0 if _are_stopped(receivers) else grace_s)
    while True:
        pause_s = _REPEAT_PERIOD_S if repeat else grace_s
        remaining = await _wait_for_exit(find, min(deadline, get_running_time() + pause_s), _are_stopped)
        if _are_stopped(remaining) or get_running_time() >= deadline:
            return remaining
        signal_processes([p for p in remaining if p.pid in leaders], signal.SIGTERM)


async def terminate_all(
    processes: list[ProcessInfo], find: FindProcesses, grace_s: float, number: int = signal.SIGTERM
) -> list[ProcessInfo]:
    """Send a signal to each process, because their leader may hang. Returns those that remain after `grace_s`."""
    signal_processes(processes, number)
    return await _wait_for_exit(find, get_running_time() + grace_s, _are_stopped)


async def kill_processes(processes: list[ProcessInfo], find: FindProcesses, timeout_s: float) -> list[ProcessInfo]:
    """Send SIGKILL until no process is left, or for `timeout_s`. Returns the processes that remain."""
    deadline = get_running_time() + timeout_s
    while processes and get_running_time() < deadline:
        # Repeatedly, because a process may fork while the others are searched.
        signal_processes(processes, signal.SIGKILL)
        processes = await _wait_for_exit(find, min(deadline, get_running_time() + _KILL_PERIOD_S))
    return processes


def kill_until_gone(find: FindProcesses) -> None:
    """Kill processes like `kill_processes`, but from a thread. It blocks for up to KILL_TIMEOUT_S."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while signal_processes(find(), signal.SIGKILL) and time.monotonic() < deadline:
        time.sleep(_MIN_POLL_S)


async def kill_all_but_trackers(processes: list[ProcessInfo], find: FindProcesses) -> list[ProcessInfo]:
    """Send SIGKILL, and give Python's resource trackers a moment. Returns the processes that remain.

    A tracker removes the shared memory of the killed processes, also segments that yrnode has not seen yet.
    """
    others = await asyncio.to_thread(lambda: [process for process in processes if not _is_tracker(process)])
    signal_processes(others, signal.SIGKILL)
    return await _wait_for_exit(find, get_running_time() + _TRACKER_TIMEOUT_S)


def _is_tracker(process: ProcessInfo) -> bool:
    try:
        return any("multiprocessing.resource_tracker" in word for word in read_argv(process.pid))
    except OSError:
        return False


async def _wait_for_exit(
    find: FindProcesses, deadline: float, is_hopeless: Callable[[list[ProcessInfo]], bool] = lambda _: False
) -> list[ProcessInfo]:
    """Wait until no process is left, until the deadline, or until waiting is hopeless. Returns those that remain."""
    poll_s = _MIN_POLL_S
    while (
        (remaining := await asyncio.to_thread(find)) and get_running_time() < deadline and not is_hopeless(remaining)
    ):
        await asyncio.sleep(min(poll_s, max(0.0, deadline - get_running_time())))
        poll_s = min(poll_s * 1.5, _MAX_POLL_S)
    return remaining


def _are_stopped(processes: Iterable[ProcessInfo]) -> bool:
    """Whether all are stopped (SIGSTOP), so that none can react to SIGTERM."""
    return all(p.state == "T" for p in processes)


def signal_processes(processes: Iterable[ProcessInfo], number: int) -> int:
    """Send a signal to these very processes, not to later ones with the same pids. Returns how many got it."""
    count = 0
    for process in processes:
        with contextlib.suppress(ProcessLookupError), use_pidfd(process.pid) as fd:
            # Checked after the pidfd was opened: from then on the pid cannot be reused unnoticed.
            if is_running(process):
                send_signal(process.pid, fd, number)
                count += 1
    return count
