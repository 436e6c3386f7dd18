"""Find and end the processes of a trial."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Set
from pathlib import Path

from yrnode.fake_vllm.child_processes import list_descendants
from yrnode.process import process_table

END_TIMEOUT_S = 30.0


def find_descendant(pid: int, title: str) -> int:
    return next(p for p in list_descendants(pid) if Path(f"/proc/{p}/comm").read_text().startswith(title))


def find_worker(directory: Path) -> int:
    """Return the pid of the datasystem worker with this working directory, or 0."""
    for process in process_table.list_processes():
        if process.comm.startswith("datasystem_work") and f"{directory}/" in " ".join(
            process_table.read_argv(process.pid)
        ):
            return process.pid
    return 0


def is_running(pid: int) -> bool:
    process = process_table.read_process(pid)
    return process is not None and not process.has_exited


def list_shared_memory(pid: int) -> set[str]:
    """Return the files that a killed fake vLLM would leave."""
    try:
        return set(re.findall(r"/dev/shm/(?:psm_|sem\.mp-)\S+", Path(f"/proc/{pid}/maps").read_text()))
    except OSError:
        return set()


def end_sessions(sessions: Set[int], more_pids: Set[int]) -> None:
    _end_processes(lambda pid: pid in more_pids or os.getsid(pid) in sessions)


def end_marked(state_dirs: Set[str]) -> None:
    """End what the daemons with these state directories have started."""
    _end_processes(lambda pid: process_table.read_marks(pid)[1] in state_dirs)


def _end_processes(is_own: Callable[[int], bool]) -> None:
    deadline, is_left = time.monotonic() + END_TIMEOUT_S, True
    while is_left and time.monotonic() < deadline:
        is_left = False
        for process in process_table.list_processes():
            with contextlib.suppress(ProcessLookupError):
                if not process.has_exited and is_own(process.pid):
                    files, is_left = list_shared_memory(process.pid), True
                    os.kill(process.pid, signal.SIGKILL)
                    for path in files:
                        Path(path).unlink(missing_ok=True)
        time.sleep(0.02 * is_left)
