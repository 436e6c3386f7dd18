"""Find the processes that the release of format 1 has left running. Without a token, they are never signalled."""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from pathlib import Path
from typing import Any

from yrnode.compat.migration.format_mark import read_file
from yrnode.compat.migration.records import DAMAGE
from yrnode.model.json_text import parse_object
from yrnode.process import ownership, process_table
from yrnode.process.instance_record import InstanceRecord
from yrnode.process.instance_token import list_component_users
from yrnode.process.launch import InstanceOwner
from yrnode.process.lock import LOCK_FILE, is_node_locked
from yrnode.process.paths import list_directory, read_text
from yrnode.process.process_table import ProcessInfo, ProcessTable
from yrnode.store.codec import load_record


def describe_old_processes(owner: InstanceOwner) -> str:
    """Return one line that names them and how to stop them, or an empty string if there are none."""
    found = find_old_processes(owner)
    if not found:
        return ""
    names = ", ".join(f"{component} (pid {pids[0]})" for component, pids in found.items())
    problem = f"processes of an older yrnode (format 1) still run, and cannot be adopted: {names}"
    with contextlib.suppress(OSError):
        daemon = read_text(owner.state_dir / LOCK_FILE).strip()
        if is_node_locked(owner.state_dir) and daemon.isdigit() and not (owner.state_dir / "ownership.key").exists():
            return f"{problem}; their daemon stops them: systemctl stop yrnode, or without systemd: kill {daemon}"
    all_pids = " ".join(str(pid) for pids in found.values() for pid in pids)
    return f"{problem}; kill them with: kill -KILL {all_pids}"


def find_old_processes(owner: InstanceOwner) -> dict[str, list[int]]:
    """Return the pids by component, the oldest process first."""
    table = ProcessTable()
    found: dict[str, list[ProcessInfo]] = defaultdict(list)
    # vLLM overwrites its environment, so only the record shows its processes.
    for old in load_instance_records(owner).values():
        with contextlib.suppress(*DAMAGE):
            found[old["component"]] += ownership.list_instance_processes(_convert_record(old), None, table)
    for component, marked in _find_marked_processes(owner, table).items():
        directory = owner.state_dir / component.replace("/", "-")
        own = ownership.classify_processes(marked, found[component], directory, None).own
        sessions = {process.session_id for process in own if process.leads_session}
        found[component] += own + [p for p in table.processes if p.session_id in sessions and not p.has_exited]
    return {
        component: [process.pid for process in sorted(set(processes), key=lambda p: (p.start_ticks, p.pid))]
        for component, processes in sorted(found.items())
        if processes
    }


def load_instance_records(owner: InstanceOwner) -> dict[Path, dict[str, Any]]:
    """Return the records of format 1 in `run_dir`, also if release 750b868 has renamed them as unreadable."""
    paths = (owner.run_dir / name for name in list_directory(owner.run_dir) if ".json" in name)
    records = {path: parse_object(read_file(path)) for path in paths}
    return {path: old for path, old in records.items() if old.get("home") == str(owner.state_dir)}


def _convert_record(old: dict[str, Any]) -> InstanceRecord:
    new = {key: old[key] for key in ("component", "instance", "generation", "mark")}
    new |= {"state_dir": old["home"], "boot_id": old["boot"], "started_ticks": old["began"]}
    new |= {"launcher": old.get("launched"), "main": old.get("main"), "sessions": old.get("sessions", ())}
    return load_record(InstanceRecord, new)


def _find_marked_processes(owner: InstanceOwner, table: ProcessTable) -> dict[str, list[ProcessInfo]]:
    """Return by component the processes with the marks of format 1.

    Processes of later releases have the same variables, and a token.
    """
    home = b"YRNODE_HOME=" + os.fsencode(owner.state_dir)
    running = [p for p in table.processes if not p.has_exited and p.pid != os.getpid()]
    marks = table.read_marks(running, list_component_users(owner.state_dir))
    marked = defaultdict(list)
    for process in running:
        mark = marks.get(process.pid)
        is_old = mark is not None and mark.instance and not mark.token
        if mark and is_old and home in process_table.read_environment(process.pid).split(b"\0"):
            # The mark is <cluster>/<node>/<component>/<instance>.
            marked["/".join(mark.instance.split("/")[2:-1])].append(process)
    return marked
