"""One run of one component, from its start until its last process has ended."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from yrnode.model.spec import ComponentSpec
from yrnode.process import termination
from yrnode.process.exit import OnExit, ProcessExit
from yrnode.process.exit_watcher import ExitWatcher
from yrnode.process.instance_record import InstanceRecord, ProcessId
from yrnode.process.ownership import list_instance_processes, read_instance_users
from yrnode.process.paths import get_owner
from yrnode.process.process_table import ProcessInfo, ProcessTable
from yrnode.process.shared_memory import SHARED_MEMORY_PREFIXES, SharedMemorySegment, list_mapped_memory
from yrnode.util.threads import Lane, wait_until_done

MAX_RECORDED_SESSIONS = 100
SAVE_TIMEOUT_S = 1.0
"""How long the next step waits for the record to be saved."""
_SEARCH_PERIOD_S = 1.0
_LAUNCHER_REPORT_S = 3.0
"""How long a launcher may take to report why the process that it started has ended."""
_START_PHASE_S = 120.0
_MEMORY_SCAN_PERIOD_S = 30.0
"""How often the mapped memory of an instance is read that has been ready for longer than `_START_PHASE_S`."""


@dataclass
class Instance:
    """The processes of one run.

    yrnode starts the main process itself, or starts a launcher, which starts the main process in a session of its
    own. `on_exit` is called on the event loop when the main process ends, and also when a launcher fails.
    `on_error` is called if the search for the main process fails.
    """

    spec: ComponentSpec
    record: InstanceRecord
    record_path: Path
    on_exit: OnExit
    on_error: Callable[[BaseException], None] | None = None
    launcher_watcher: ExitWatcher | None = None
    main_watcher: ExitWatcher | None = None
    shared_memory: set[SharedMemorySegment] = field(default_factory=set)
    _main_exit: ProcessExit | None = None
    _memory_read_at: float = -math.inf
    _closed: bool = False
    _search: asyncio.Task[None] | None = None

    def __post_init__(self) -> None:
        self.shared_memory |= set(self.record.shared_memory)
        self._record_lane = Lane()
        # Read now, so that the processes can be stopped while the state directory does not answer.
        self._users = read_instance_users(self.record)

    @property
    def id(self) -> str:
        return self.record.instance

    @property
    def pid(self) -> int | None:
        return self.main_watcher.process.pid if self.main_watcher else None

    @property
    def had_exited(self) -> bool:
        """Whether the main process was already gone when the instance was adopted."""
        return self.main_watcher is not None and self.main_watcher.process.has_exited

    @property
    def watched_pids(self) -> set[int]:
        """The pids of the processes whose exit status belongs to this instance."""
        return {w.process.pid for w in self._list_watchers() if w.exit is None}

    def _list_watchers(self) -> list[ExitWatcher]:
        return [w for w in (self.launcher_watcher, self.main_watcher) if w is not None]

    def watch_launched(self, process: ProcessInfo) -> None:
        """Watch the process that yrnode started: the launcher or the main process."""
        if self.spec.uses_launcher:
            self.launcher_watcher = ExitWatcher(process, self._handle_launcher_exit)
            self._start_search(self._search_main())
        else:
            self.main_watcher = ExitWatcher(process, self.on_exit)
            self.launcher_watcher = self.main_watcher

    def watch_main(self, process: ProcessInfo) -> None:
        self.main_watcher = ExitWatcher(process, self._handle_main_exit)

    def _handle_launcher_exit(self, launcher_exit: ProcessExit) -> None:
        # The exit code of an adopted launcher is unknown. Then the main process shows whether it succeeded.
        failed = launcher_exit not in (ProcessExit(code=0), ProcessExit())
        if failed:
            self.on_exit(launcher_exit)
        elif self.main_watcher is None:
            self._start_search(self._require_main(launcher_exit))
        elif self._main_exit is not None:
            self.on_exit(self._main_exit)

    def _handle_main_exit(self, main_exit: ProcessExit) -> None:
        if not self._is_launching:
            self.on_exit(main_exit)
            return
        # The launcher is about to exit too, and its exit explains more. A launcher that is stopped never exits.
        self._main_exit = main_exit
        asyncio.get_running_loop().call_later(_LAUNCHER_REPORT_S, self._report_main_exit)

    def _report_main_exit(self) -> None:
        if self._is_launching and self._main_exit is not None:
            self.on_exit(self._main_exit)

    @property
    def _is_launching(self) -> bool:
        return self.spec.uses_launcher and self.launcher_watcher is not None and self.launcher_watcher.exit is None

    def _start_search(self, search: Coroutine[Any, Any, None]) -> None:
        if self._search is not None:
            self._search.cancel()
        self._search = asyncio.create_task(search, name=f"{self.spec.name} launch")
        self._search.add_done_callback(self._report_search_error)

    def _report_search_error(self, search: asyncio.Task[None]) -> None:
        if self.on_error is not None and not search.cancelled() and (error := search.exception()):
            self.on_error(error)

    async def _search_main(self) -> None:
        """Watch the main process as soon as it exists: its launcher may run for much longer."""
        while self._is_launching and self.main_watcher is None:
            await asyncio.sleep(_SEARCH_PERIOD_S)
            process = await asyncio.to_thread(self._get_main)
            if process is not None and self.main_watcher is None and self._is_launching:
                self._record_main(process)

    async def _require_main(self, launcher_exit: ProcessExit) -> None:
        process = await asyncio.to_thread(self._get_main)
        if process is None:
            self.on_exit(launcher_exit)
        else:
            self._record_main(process)

    def list_processes(self, table: ProcessTable | None = None) -> list[ProcessInfo]:
        """Return all running processes of this instance."""
        return list_instance_processes(self.record, self.spec.log_file, table, self._users)

    def find_main(self) -> bool:
        """Search the process that a launcher started, and watch it. Returns whether there is one."""
        process = self._get_main()
        if process is not None:
            self._record_main(process)
        return process is not None

    def _get_main(self) -> ProcessInfo | None:
        launcher = self.record.launcher.pid if self.record.launcher else None
        return next((p for p in self.list_processes() if p.leads_session and p.pid != launcher), None)

    def _record_main(self, process: ProcessInfo) -> None:
        self.watch_main(process)
        self.save_record(replace(self.record, main=ProcessId.from_process(process)))

    def save_record(self, record: InstanceRecord) -> Future[None]:
        """Replace the record, and save it in the background. If that fails, a later yrnode uses the marks."""
        self.record = replace(record, shared_memory=tuple(sorted(self.shared_memory)))
        return self._record_lane.submit(self.record.save, self.record_path)

    async def stop(self, grace_s: float, kill_s: float = termination.KILL_TIMEOUT_S) -> list[ProcessInfo]:
        """End all processes: SIGTERM, and after `grace_s` SIGKILL. Returns those that remain `kill_s` later."""
        processes = await self.record_leftovers()
        is_loading = not self.record.ready_at
        return await termination.end_processes(
            processes, self.list_processes, grace_s, kill_s, repeat=is_loading, is_relay=self.spec.is_relay
        )

    async def kill(self, delay_s: float = 0.0) -> list[ProcessInfo]:
        """End all processes without a graceful shutdown. Returns those that remain.

        `delay_s`: the time that their handlers of SIGTERM get first.
        """
        remaining = await self.record_leftovers()
        if delay_s:
            remaining = await termination.terminate_all(remaining, self.list_processes, delay_s)
        remaining = await termination.kill_all_but_trackers(remaining, self.list_processes)
        return await termination.kill_processes(remaining, self.list_processes, termination.KILL_TIMEOUT_S)

    async def record_leftovers(self, table: ProcessTable | None = None) -> list[ProcessInfo]:
        """Record the sessions and the shared memory of this instance, so that a later yrnode can clean them up.

        Returns the running processes. With a `table`, which maintenance passes regularly, the mapped memory is read
        less often once the instance has been ready for some time.
        """
        now = time.monotonic()
        ready_at = self.record.ready_at
        is_stable = table is not None and ready_at is not None and now - ready_at >= _START_PHASE_S
        processes = await asyncio.to_thread(self.list_processes, table)
        if not is_stable or now - self._memory_read_at >= _MEMORY_SCAN_PERIOD_S:
            self._memory_read_at = now
            self.shared_memory |= await asyncio.to_thread(self._read_shared_memory, processes)
        if self._closed:
            # The record has been removed, or belongs to the next instance.
            return processes
        # A leader that has ended is removed: a foreign process can get its pid.
        running = {p.session_id for p in processes}
        sessions = [i for i in self.record.sessions if i.pid in running]
        known = {*self.record.sessions, self.record.launcher, self.record.main}
        sessions += [i for p in processes if p.leads_session and (i := ProcessId.from_process(p)) not in known]
        if tuple(sessions) != self.record.sessions or self.shared_memory != set(self.record.shared_memory):
            # If this fails, a later yrnode may have to leave something behind. This one knows it anyway.
            saving = self.save_record(replace(self.record, sessions=tuple(sessions[-MAX_RECORDED_SESSIONS:])))
            await wait_until_done(saving, SAVE_TIMEOUT_S)
        return processes

    def _read_shared_memory(self, processes: list[ProcessInfo]) -> set[SharedMemorySegment]:
        """Return the shared memory that these processes map and that this instance created.

        Files that are older than the instance, belong to another user or are not named as engines name theirs may be
        somewhere else in use: users keep model weights in /dev/shm.
        """
        segments: set[SharedMemorySegment] = set()
        for process in processes:
            with contextlib.suppress(OSError):
                segments |= list_mapped_memory(process.pid)
        uid = self.spec.account.uid if self.spec.account else os.geteuid()
        return {
            s
            for s in segments
            if s.path.startswith(SHARED_MEMORY_PREFIXES)
            and s.path not in self.record.previous_shared_memory
            and get_owner(s.path) == uid
        }

    def remove_record(self) -> None:
        """Remove the record, from a thread, once all processes have ended. Raises OSError."""
        self._record_lane.submit(lambda: self.record_path.unlink(missing_ok=True)).result()

    def close(self) -> None:
        """Stop watching. Running processes are left alone, and those that have exited are reaped."""
        self._closed = True
        if self._search is not None:
            self._search.cancel()
        for watcher in self._list_watchers():
            watcher.reap()
            watcher.close()
