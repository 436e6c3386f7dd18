"""Detect that a process has ended: by a pidfd, or by polling if the kernel or a filter of system calls has none."""

from __future__ import annotations

import asyncio
import contextlib
import os

from yrnode.process import process_table
from yrnode.process.exit import OnExit, ProcessExit
from yrnode.process.pidfd import open_pidfd

POLL_PERIOD_S = 0.5


class ExitWatcher:
    """Calls `on_exit` once, on the event loop, when `process` has ended. Nothing else may reap the process.

    `on_exit` is never called by the constructor: the creator has to store this object first.
    """

    def __init__(self, process: process_table.ProcessInfo, on_exit: OnExit) -> None:
        self.process = process
        self.exit: ProcessExit | None = None
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._fd: int | None = None
        with contextlib.suppress(ProcessLookupError):
            self._fd = open_pidfd(process.pid)
        if self._fd is not None and self._has_own_pid():
            self._loop.add_reader(self._fd, self._finish)
        else:
            self._timer = self._loop.call_later(0, self._poll)

    def _has_own_pid(self) -> bool:
        """Whether the pid still belongs to the process. Once that has been reaped, a later one may have it."""
        return process_table.find_process(self.process.pid, self.process.start_ticks) is not None

    def _poll(self) -> None:
        # Scheduled first, so that an error does not end the polling.
        self._timer = self._loop.call_later(POLL_PERIOD_S, self._poll)
        if not process_table.is_running(self.process):
            self._finish()

    def _reap(self) -> ProcessExit:
        if not self._has_own_pid():
            return ProcessExit()
        try:
            # By the pid, because Linux 5.3 cannot wait for a pidfd. A child keeps its pid until it is reaped.
            status = os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG)
        except ChildProcessError:
            return ProcessExit()
        if status is None:
            return ProcessExit()
        exited = status.si_code == os.CLD_EXITED
        return ProcessExit(code=status.si_status) if exited else ProcessExit(signal=status.si_status)

    def _finish(self) -> None:
        self.close()
        if self.exit is not None:
            return
        # The exit counts even if its status cannot be read.
        self.exit = ProcessExit()
        try:
            self.exit = self._reap()
        finally:
            self._on_exit(self.exit)

    def reap(self) -> None:
        """Reap the process if it has ended and the event loop has not noticed yet. Does not call `on_exit`."""
        if self.exit is None and not process_table.is_running(self.process):
            self.exit = self._reap()

    def close(self) -> None:
        """Stop watching. The process is left alone."""
        if self._timer is not None:
            self._timer.cancel()
        if self._fd is not None:
            self._loop.remove_reader(self._fd)
            os.close(self._fd)
            self._fd = None
