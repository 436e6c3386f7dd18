"""Decide which processes belong to an instance of a component. No other process may ever get a signal.

The processes of a recorded instance are (`list_instance_processes`)
- those in its recorded sessions, as long as the recorded leader exists. If the leader has ended, its pid may be the
  session of a foreign process by now. Then a process counts only if it has the instance's marks, or if no process has
  the leader's pid, the process belongs to the component's user and its environment cannot be read;
- other processes with the instance's marks, if they are its own by the rules below.

Child processes inherit the marks (see `instance_token`), also where they should not: an operator who debugs a rank
may start a shell from its environment, and that shell must survive. For a process with the marks, the first rule that
applies decides (`classify_processes`):

1. It is in a session of a proven process, or its parent is a proven process, or yrnode, which adopts orphans: own.
2. It has a terminal: inherited. Instances start without one and do not open one.
3. The leader of its session shows an environment without the marks: inherited.
4. It, or the leader of its session, works in the component's directory or writes to the component's log: own.
5. Otherwise: uncertain. It gets no signal, and the component does not start as long as it exists.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from yrnode.process import instance_token, process_table
from yrnode.process.instance_record import InstanceRecord
from yrnode.process.paths import get_owner
from yrnode.process.process_table import ProcessInfo, ProcessTable


@dataclass
class MarkedProcesses:
    """Processes with the marks of one instance. The rules are at the top of this file."""

    own: list[ProcessInfo] = field(default_factory=list)
    uncertain: list[ProcessInfo] = field(default_factory=list)
    inherited: list[ProcessInfo] = field(default_factory=list)


@dataclass(frozen=True)
class InstanceUsers:
    """The user of an instance, and those of all components."""

    own: int
    of_components: set[int]


def read_instance_users(record: InstanceRecord) -> InstanceUsers:
    owner = get_owner(os.path.realpath(record.working_dir))
    users = instance_token.list_component_users(Path(record.state_dir))
    return InstanceUsers(os.geteuid() if owner is None else owner, users)


def list_instance_processes(
    record: InstanceRecord,
    log: Path | None = None,
    table: ProcessTable | None = None,
    users: InstanceUsers | None = None,
) -> list[ProcessInfo]:
    """Return the running processes of a recorded instance. `log` is that of its component.

    With `users`, only rule 4 needs a file outside of /proc.
    """
    if record.boot_id != process_table.read_boot_id():
        return []
    table = table or ProcessTable()
    recorded = [i for i in (record.launcher, record.main, *record.sessions) if i is not None]
    leaders = {process_id.pid: process_id.find_process() for process_id in recorded}
    users = users or read_instance_users(record)
    own: list[ProcessInfo] = []
    others: list[ProcessInfo] = []
    for process in table.processes:
        # A recorded process is older than its instance if it was a standby.
        if (process.start_ticks >= record.started_ticks or leaders.get(process.pid)) and not process.has_exited:
            (own if leaders.get(process.session_id) is not None else others).append(process)
    marks = table.read_marks(others, users.of_components)
    marked: list[ProcessInfo] = []
    for process in others:
        is_marked = marks.get(process.pid) == record.marks
        if process.session_id in leaders and (is_marked or _is_orphaned_member(process, users.own)):
            own.append(process)
        elif is_marked:
            marked.append(process)
    return own + classify_processes(marked, own, record.working_dir, log).own


def _is_orphaned_member(process: ProcessInfo, user: int) -> bool:
    """Whether a process without marks is left of a recorded session whose leader has ended. With a readable
    environment it would show the marks."""
    if process.uid != user or process_table.read_process(process.session_id) is not None:
        return False
    return not _shows_environment(process.pid)


def classify_processes(
    marked: Iterable[ProcessInfo], proven: Iterable[ProcessInfo], directory: Path, log: Path | None
) -> MarkedProcesses:
    """Sort processes with the marks of an instance by the rules at the top of this file.

    `proven`: processes that certainly belong to the instance. `directory` and `log` are those of its component.
    """
    result = MarkedProcesses()
    # In a container yrnode can be PID 1, which is the parent of every orphan.
    parents = {os.getpid()} - {1} | {p.pid for p in proven}
    sessions = {p.session_id for p in proven}
    # A parent comes before its children.
    for process in sorted(marked, key=lambda p: p.start_ticks):
        if process.session_id in sessions or process.ppid in parents:
            processes = result.own
        else:
            processes = _classify_unrelated(process, result, directory, log)
        processes.append(process)
        if processes is result.own:
            parents.add(process.pid)
            if process.leads_session:
                sessions.add(process.session_id)
    return result


def _classify_unrelated(
    process: ProcessInfo, result: MarkedProcesses, directory: Path, log: Path | None
) -> list[ProcessInfo]:
    """Apply rules 2 to 5. Returns the list of the result that the process belongs to."""
    if process.has_terminal:
        return result.inherited
    uses_files = _uses_component_files(process.pid, directory, log)
    leader = None if process.leads_session else process_table.read_process(process.session_id)
    if leader is not None and not leader.has_exited:
        marks_differ = process_table.read_marks(leader.pid) != process_table.read_marks(process.pid)
        if marks_differ and _shows_environment(leader.pid):
            return result.inherited
        uses_files = uses_files or _uses_component_files(leader.pid, directory, log)
    return result.own if uses_files else result.uncertain


def _uses_component_files(pid: int, directory: Path, log: Path | None) -> bool:
    return is_same_file(f"/proc/{pid}/cwd", directory) or (log is not None and is_same_file(f"/proc/{pid}/fd/1", log))


def is_same_file(link: str, path: Path) -> bool:
    try:
        return os.path.samefile(link, path)
    except OSError:
        return False


def _shows_environment(pid: int) -> bool:
    """Whether the environment of a process is readable. Programs that set a process title overwrite it."""
    return bool(process_table.read_environment(pid).strip(b"\0"))
