"""Reap orphans, which become children of yrnode (see `subreaper`).

Each is reaped by its pid: waitpid(-1) would also take the exit status of a process that an ExitWatcher watches.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Collection

from yrnode.process import process_table

_DELAY_S = 0.2
"""Many orphans may end together. They are reaped in one pass."""


class Reaper:
    """Reaps zombie children, except those that `get_watched_pids` returns. It waits while `is_launching`: the pid of
    a child that a thread has just started is not known yet."""

    def __init__(
        self, get_watched_pids: Callable[[], Collection[int]], is_launching: Callable[[], bool] = lambda: False
    ) -> None:
        self._get_watched_pids = get_watched_pids
        self._is_launching = is_launching
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._loop.add_signal_handler(signal.SIGCHLD, self._schedule)

    def _schedule(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(_DELAY_S, self._reap_orphans)

    def _reap_orphans(self) -> None:
        self._timer = None
        if self._is_launching():
            self._schedule()
            return
        try:
            # Mostly an ExitWatcher has reaped the process by now, and reading all processes is not necessary.
            if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                return
        except ChildProcessError:
            return
        own_pid = os.getpid()
        watched_pids = self._get_watched_pids()
        for process in process_table.list_processes():
            if process.ppid == own_pid and process.state == "Z" and process.pid not in watched_pids:
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(process.pid, os.WNOHANG)

    def close(self) -> None:
        """Reap the present zombies, and stop handling SIGCHLD."""
        if self._timer is not None:
            self._timer.cancel()
        self._reap_orphans()
        self._loop.remove_signal_handler(signal.SIGCHLD)
