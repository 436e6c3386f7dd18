"""Read processes from /proc.

    read_process(pid)    one process
    list_processes()     all processes
    ProcessTable()       all processes at one moment, to be searched several times

psutil could do this too. But a stop reads all processes several times, and this is much faster.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from yrnode.model.message import Message
from yrnode.model.redaction import redact_service, shorten_text
from yrnode.model.secrets import redact_argv

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_MARK_VARIABLES = ("YRNODE_INSTANCE", "YRNODE_STATE_DIR", "YRNODE_TOKEN")
_MAX_LISTINGS = 10
"""The host may start processes all the time."""
_PF_KTHREAD = 0x00200000
_EXEC_RETRY_DELAYS_S = (0.0, 0.001, 0.002, 0.005)
_SLOW_EXEC_RETRY_DELAYS_S = (0.01,) * 20


@dataclass(frozen=True)
class ProcessInfo:
    """One process. A pid can be reused, but pid and `start_ticks` are unique on one boot."""

    pid: int
    comm: str
    state: str
    ppid: int
    session_id: int
    start_ticks: int
    """Clock ticks since boot."""
    cpu_ticks: int = field(default=0, compare=False)
    """CPU time of all threads, user and system."""
    uid: int = field(default=-1, compare=False)
    """Its user, or root if the kernel protects the process from its own user."""
    has_terminal: bool = field(default=False, compare=False)
    is_kernel_thread: bool = field(default=False, compare=False)
    reaped_ticks: int = field(default=0, compare=False)
    """CPU time of its descendants that have ended."""

    @property
    def total_ticks(self) -> int:
        return self.cpu_ticks + self.reaped_ticks

    @property
    def has_exited(self) -> bool:
        """Whether it is a zombie: it exists only until its parent has read how it ended."""
        return self.state in "ZX"

    @property
    def leads_session(self) -> bool:
        return self.pid == self.session_id

    def __str__(self) -> str:
        return Message("pid {} ({}, state {})", "pid {}（{}，状态 {}）", self.pid, self.comm, self.state)


def read_process(pid: int) -> ProcessInfo | None:
    """Return the process, also a zombie, or None if there is none with this pid."""
    try:
        fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None
    try:
        text = os.read(fd, 4096).decode("utf-8", "replace")
        uid = os.fstat(fd).st_uid
    except ProcessLookupError:
        return None
    finally:
        os.close(fd)
    # The name may contain blanks and brackets. It ends at the last bracket.
    head, _, rest = text.rpartition(")")
    fields = rest.split()
    return ProcessInfo(
        pid=pid,
        comm=head.partition("(")[2],
        state=fields[0],
        ppid=int(fields[1]),
        session_id=int(fields[3]),
        has_terminal=int(fields[4]) != 0,
        is_kernel_thread=bool(int(fields[6]) & _PF_KTHREAD),
        cpu_ticks=int(fields[11]) + int(fields[12]),
        reaped_ticks=int(fields[13]) + int(fields[14]),
        start_ticks=int(fields[19]),
        uid=uid,
    )


def find_process(pid: int, start_ticks: int) -> ProcessInfo | None:
    """Return this very process, also as a zombie. Return None if it is gone, even if its pid was reused."""
    process = read_process(pid)
    return process if process is not None and process.start_ticks == start_ticks else None


def list_processes() -> Iterator[ProcessInfo]:
    """Yield all processes, also those that start meanwhile.

    Otherwise the child of a process that has just ended could be missed.
    """
    seen: set[str] = set()
    for _ in range(_MAX_LISTINGS):
        new = [entry for entry in os.listdir("/proc") if entry.isdigit() and entry not in seen]
        if not new:
            return
        seen.update(new)
        yield from filter(None, map(read_process, map(int, new)))


def is_running(process: ProcessInfo) -> bool:
    """Whether this very process still runs: neither a zombie nor a later process with the same pid."""
    now = find_process(process.pid, process.start_ticks)
    return now is not None and not now.has_exited


class InstanceMarks(NamedTuple):
    """The variables by which yrnode recognizes the processes of its components, see `instance_token`. Empty if a
    process does not have them, or has overwritten its environment."""

    instance: str = ""
    state_dir: str = ""
    token: str = ""

    def to_environment(self) -> dict[str, str]:
        return dict(zip(_MARK_VARIABLES, self, strict=True))


class ProcessTable:
    """All processes at one moment. The marks of each are read only once."""

    def __init__(self) -> None:
        self.processes = list(list_processes())
        self._marks: dict[int, InstanceMarks] = {}

    def read_marks(self, processes: Iterable[ProcessInfo], uids: Collection[int]) -> dict[int, InstanceMarks]:
        """Return the marks by pid, of processes of these users only: those of other users prove nothing."""
        # PID 1 is no component. Often it has no environment, and reading that would take several attempts each time.
        pids = [p.pid for p in processes if p.uid in uids and p.pid != 1]
        self._marks |= _read_marks([pid for pid in pids if pid not in self._marks])
        return {pid: self._marks[pid] for pid in pids}


def read_marks(pid: int) -> InstanceMarks:
    return _read_marks([pid])[pid]


def _read_marks(pids: Collection[int]) -> dict[int, InstanceMarks]:
    marks = {}
    for pid, environment in _read_environments(pids).items():
        own = [os.fsdecode(variable) for variable in environment.split(b"\0") if variable.startswith(b"YRNODE_")]
        variables = dict(variable.partition("=")[::2] for variable in own)
        marks[pid] = InstanceMarks(*(variables.get(name, "") for name in _MARK_VARIABLES))
    return marks


def _read_environments(pids: Collection[int]) -> dict[int, bytes]:
    """Return the environments by pid, empty if a process has ended or cannot be read.

    While a process executes a new program (execve), its environment is empty for an instant, and it would pass for a
    foreign process. Therefore empty ones are read again for some milliseconds, all of them together. On a busy node
    execve takes longer, so those that are known to get an environment have more time.
    """
    environments = {pid: read_environment(pid) for pid in pids}
    empty = [pid for pid, environment in environments.items() if not environment and _is_program(pid)]
    for delay_s in _EXEC_RETRY_DELAYS_S + _SLOW_EXEC_RETRY_DELAYS_S:
        if delay_s in _SLOW_EXEC_RETRY_DELAYS_S:
            empty = [pid for pid in empty if _is_environment_expected(pid)]
        if not empty:
            break
        time.sleep(delay_s)
        environments |= {pid: read_environment(pid) for pid in empty}
        empty = [pid for pid in empty if not environments[pid]]
    return environments


def _is_environment_expected(pid: int) -> bool:
    """Whether the process is inside execve (it has memory, but no code yet) or has an environment by now."""
    try:
        fields = read_proc_file(f"/proc/{pid}/stat").rpartition(b")")[2].split()
        # The numbers are those of proc(5), where the first field after the name is number 3.
        memory, code_start, env_start, env_end = (int(fields[number - 3]) for number in (23, 26, 50, 51))
    except (OSError, IndexError):
        return False
    return memory > 0 and (code_start == 0 or env_end > env_start) and os.access(f"/proc/{pid}/environ", os.R_OK)


def _is_program(pid: int) -> bool:
    """Whether it can have an environment. /proc/PID/exe cannot answer this: it is missing during execve, too."""
    process = read_process(pid)
    return process is not None and not process.has_exited and not process.is_kernel_thread


def read_environment(pid: int) -> bytes:
    """Return the raw environment of a process, which is empty if it has ended or cannot be read."""
    try:
        return read_proc_file(f"/proc/{pid}/environ")
    except OSError:
        return b""


def read_proc_file(path: str) -> bytes:
    """Read a file in /proc, in two thirds of the time that `open` takes. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        parts = []
        while part := os.read(fd, 65536):
            parts.append(part)
        return b"".join(parts)
    finally:
        os.close(fd)


def read_resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it has ended."""
    try:
        return int(read_proc_file(f"/proc/{pid}/statm").split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0


def describe_process(pid: int | None) -> str:
    """Name a process for messages: "pid 4711 (python3 server.py)".

    A pid of None, 0 or -1 means that the kernel does not show the process.
    """
    if pid is None or pid <= 0:
        return Message("a process that cannot be seen from here", "此处不可见的进程")
    return Message("pid {} ({})", "pid {}（{}）", pid, format_command(pid) or "unknown command")


def format_command(pid: int) -> str:
    """Return the command line in one line of at most 200 characters, without secrets.

    Empty if the process has ended.
    """
    try:
        return shorten_text(" ".join(" ".join(read_argv(pid)).split()), 200)
    except OSError:
        return ""


def read_argv(pid: int) -> list[str]:
    """Return the command line without secrets, which is empty for a zombie.

    Raises OSError if the process has ended.
    """
    return parse_cmdline(read_proc_file(f"/proc/{pid}/cmdline"))


def parse_cmdline(cmdline: bytes) -> list[str]:
    """Return the arguments in the text of /proc/PID/cmdline, without secrets.

    A process that has written a title over its arguments has a single one with blanks. It is split, so that a secret
    in it is found.
    """
    text = cmdline.decode("utf-8", "replace")
    argv = text.rstrip("\0").split("\0")
    if len(argv) == 1 or not text.endswith("\0"):
        argv = " ".join(argv).split()
    return redact_argv(redact_service(argv))


def read_ticks() -> int:
    """Return clock ticks since boot, as in the start times of processes."""
    return int(time.clock_gettime(time.CLOCK_BOOTTIME) * TICKS_PER_S)


def ticks_to_monotonic(ticks: int) -> float:
    """Convert clock ticks since boot to monotonic seconds, which do not count the time that the host was
    suspended."""
    return time.monotonic() - (time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / TICKS_PER_S)


def read_boot_id() -> str:
    with open("/proc/sys/kernel/random/boot_id") as f:
        return f.read().strip()
