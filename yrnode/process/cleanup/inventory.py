"""List what may be left over on this node, with its owner and how to remove it. The listing changes nothing."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from yrnode.model.spec import ComponentSpec
from yrnode.model.standby import list_marked_names
from yrnode.process import instance_record, json_file, process_table
from yrnode.process.cleanup import directory_users, orphans, ports
from yrnode.process.cleanup.leftover import Leftover, LeftoverStatus
from yrnode.process.cleanup.shared_memory import load_remaining_memory, read_memory_users, remove_instance_memory
from yrnode.process.cleanup.stale_files import remove_stale_files
from yrnode.process.instance_record import InstanceRecord
from yrnode.process.launch import InstanceOwner
from yrnode.process.ownership import list_instance_processes
from yrnode.process.paths import get_owner, list_directory, walk_files
from yrnode.process.process_table import ProcessInfo, describe_process
from yrnode.process.shared_memory import SHARED_MEMORY_PREFIXES, SharedMemorySegment, find_segment, list_shared_memory
from yrnode.process.termination import end_processes

GRACE_S = 20.0
_NOT_LISTED = "no revision in use has such a component"


@dataclass(frozen=True)
class InventoryScope:
    """The node whose leftovers are listed."""

    owner: InstanceOwner
    specs: tuple[ComponentSpec, ...]
    daemon_running: bool
    is_complete: bool = True
    """It has no other components than `specs`."""

    @property
    def names(self) -> set[str]:
        return list_marked_names(self.specs)


def find_leftovers(scope: InventoryScope) -> list[Leftover]:
    instances = _NodeInstances(scope)
    return [
        *_find_processes(scope, instances),
        *_find_ports(scope, instances),
        *_find_shared_memory(scope, instances),
        *_find_files(scope, instances),
    ]


def load_records(owner: InstanceOwner) -> dict[str, InstanceRecord]:
    """Return the readable records in run_dir, by component."""
    records: dict[str, InstanceRecord] = {}
    for name in list_directory(owner.run_dir):
        if name.endswith(".json"):
            with contextlib.suppress(json_file.UnreadableFile):
                record = instance_record.load_record(owner.run_dir / name)
                if record is not None and record.state_dir == str(owner.state_dir):
                    records[record.component] = record
    return records


def is_anything_running(owner: InstanceOwner) -> bool:
    """Whether a component of this node runs. Processes that have overwritten their environment are found by their
    record."""
    found = orphans.find_own_processes(f"{owner.name}/", owner.state_dir)
    return bool(found or list_recorded_processes(owner))


def list_recorded_processes(owner: InstanceOwner, specs: Iterable[ComponentSpec] = ()) -> list[ProcessInfo]:
    """Return the running processes of the instances with a record in run_dir."""
    return [p for processes in find_recorded_processes(load_records(owner), specs).values() for p in processes]


def find_recorded_processes(
    records: Mapping[str, InstanceRecord], specs: Iterable[ComponentSpec] = ()
) -> dict[str, list[ProcessInfo]]:
    """Return the running processes of the recorded instances, for each component that has any."""
    logs = {spec.name: spec.log_file for spec in specs}
    running = {name: list_instance_processes(record, logs.get(name)) for name, record in records.items()}
    return {name: processes for name, processes in running.items() if processes}


class _NodeInstances:
    """The instances on this node, and their processes.

    `marked`: processes by mark. `records`, and the running `processes` of the recorded instances, by component.
    """

    def __init__(self, scope: InventoryScope) -> None:
        # Before the records are read: the record of a process is written before the process exists.
        self.marked = orphans.find_marked_processes(f"{scope.owner.name}/", scope.owner.state_dir)
        self.records = load_records(scope.owner)
        self.processes = find_recorded_processes(self.records, scope.specs)
        self.components = {p.pid: name for name, processes in self.processes.items() for p in processes}
        """The components, by the pids of their processes."""


def _find_processes(scope: InventoryScope, instances: _NodeInstances) -> Iterator[Leftover]:
    for component, processes in instances.processes.items():
        # A daemon may have started a component of a new revision just now.
        is_listed = component in scope.names or scope.daemon_running or not scope.is_complete
        status = LeftoverStatus.IN_USE if is_listed else LeftoverStatus.REMOVABLE
        reason = "the current instance" if is_listed else _NOT_LISTED
        yield _describe_processes(scope, processes, instances.records[component].mark, status, reason)
    recorded_marks = {record.mark for record in instances.records.values()}
    for mark, found in instances.marked.items():
        if found.own and mark not in recorded_marks and _overlaps_current_instance(scope, mark, instances):
            reason = "a relay that finishes its requests or is about to take over"
            yield _describe_processes(scope, found.own, mark, LeftoverStatus.IN_USE, reason)
        elif found.own and mark not in recorded_marks:
            is_listed = orphans.get_marked_component(mark) in scope.names
            reason = "left by a previous instance" if is_listed else _NOT_LISTED
            yield _describe_processes(scope, found.own, mark, LeftoverStatus.REMOVABLE, reason)
        if found.uncertain:
            reason = "may belong to this instance, which cannot be proven; kill it by hand"
            yield _describe_processes(scope, found.uncertain, mark, LeftoverStatus.UNKNOWN, reason)
        if found.inherited:
            reason = "was not started by this instance, but from a shell with its environment; no action needed"
            yield _describe_processes(scope, found.inherited, mark, LeftoverStatus.NOT_OURS, reason)


def _overlaps_current_instance(scope: InventoryScope, mark: str, instances: _NodeInstances) -> bool:
    component = orphans.get_marked_component(mark)
    may_overlap = any(spec.name == component and spec.instances_dir for spec in scope.specs)
    return may_overlap and bool(instances.processes.get(component))


def _describe_processes(
    scope: InventoryScope, processes: list[ProcessInfo], mark: str, status: LeftoverStatus, reason: str
) -> Leftover:
    description = ", ".join(f"{p.pid} ({p.comm})" for p in processes)
    owner = f"{orphans.get_marked_component(mark)} instance {mark.rpartition('/')[2]}"
    started_s = min(p.start_ticks for p in processes) / process_table.TICKS_PER_S
    age_s = round(time.clock_gettime(time.CLOCK_BOOTTIME) - started_s, 1)
    size = sum(process_table.read_resident_bytes(p.pid) for p in processes)
    removal = partial(_end_processes, scope, mark)
    return Leftover("processes", description, owner, status, reason, age_s, size, removal=removal)


def _end_processes(scope: InventoryScope, mark: str) -> str:
    record = next((r for r in load_records(scope.owner).values() if r.mark == mark), None)
    if record is not None and record.component in scope.names:
        return "it is the current instance now"

    def find() -> list[ProcessInfo]:
        if record is not None:
            return list_instance_processes(record)
        return orphans.find_own_processes(mark, scope.owner.state_dir)

    remaining = asyncio.run(end_processes(find(), find, GRACE_S))
    return f"cannot be killed: {', '.join(map(str, remaining))}" if remaining else ""


def _find_ports(scope: InventoryScope, instances: _NodeInstances) -> Iterator[Leftover]:
    """Yield ports that components need and foreign processes use. Processes of this node are listed themselves."""
    own_pids = {p.pid for found in instances.marked.values() for p in found.own} | instances.components.keys()
    for spec in scope.specs:
        for need in spec.required_ports:
            conflict = ports.find_port_conflict(need.host, need.port)
            if conflict and conflict.pid not in own_pids:
                port = f"{need.host}:{need.port} ({need.purpose})"
                user = str(conflict.holder if conflict.in_use else conflict)
                reason = f"{spec.name} cannot start; {conflict.format_advice(need.purpose)}"
                yield Leftover("port", port, user, LeftoverStatus.NOT_OURS, reason, blocks_start=True)


def _find_shared_memory(scope: InventoryScope, instances: _NodeInstances) -> Iterator[Leftover]:
    """Yield segments that engines have created, in groups with the same owner and status."""
    users, hidden_ticks = read_memory_users()
    creators = {segment: record for record in instances.records.values() for segment in record.shared_memory}
    remaining = load_remaining_memory(scope.owner.run_dir)
    started = {**remaining, **{segment: record.started_ticks for segment, record in creators.items()}}

    def evaluate(segment: SharedMemorySegment) -> tuple[str, LeftoverStatus, str]:
        component = creators[segment].component if segment in creators else ""
        if segment in users:
            user = instances.components.get(users[segment]) or describe_process(users[segment])
            return user, LeftoverStatus.IN_USE, "mapped"
        if component in instances.processes:
            return component, LeftoverStatus.IN_USE, "created by the current instance"
        if segment in started:
            owner = component or "a previous instance"
            if hidden_ticks >= started[segment]:
                return owner, LeftoverStatus.UNKNOWN, "may be mapped by a process of another user"
            return owner, LeftoverStatus.REMOVABLE, "left by a previous instance, and not mapped"
        if get_owner(segment.path) == os.geteuid():
            return "", LeftoverStatus.UNKNOWN, "no instance of this node is known to have created it"
        return "", LeftoverStatus.NOT_OURS, "belongs to another user"

    groups: dict[tuple[str, LeftoverStatus, str, int], list[SharedMemorySegment]] = defaultdict(list)
    for path in list_shared_memory():
        if path.startswith(SHARED_MEMORY_PREFIXES) and (segment := find_segment(path)):
            owner, status, reason = evaluate(segment)
            ticks = 0 if status is LeftoverStatus.IN_USE else started.get(segment, 0)
            groups[owner, status, reason, ticks].append(segment)
    for (owner, status, reason, ticks), segments in groups.items():
        removal = partial(_remove_segments, scope.owner.run_dir, segments, ticks)
        yield describe_files("shared memory", [s.path for s in segments], owner, status, reason, removal=removal)


def _remove_segments(run_dir: Path, segments: list[SharedMemorySegment], started_ticks: int) -> str:
    remove_instance_memory(run_dir, segments, started_ticks)
    mapped = [segment.path for segment in segments if os.path.lexists(segment.path)]
    return f"still mapped: {', '.join(mapped)}" if mapped else ""


def _find_files(scope: InventoryScope, instances: _NodeInstances) -> Iterator[Leftover]:
    for spec in scope.specs:
        paths = [p for p in spec.stale_paths if os.path.lexists(p) and (not p.is_dir() or list_directory(p))]
        if not paths:
            continue
        if spec.name in instances.processes:
            usage = "used by the current instance"
        elif scope.daemon_running:
            usage = "yrnode removes it before the next start"
        else:
            usage = directory_users.find_directory_user(*paths)
        yield _describe_unused_files(paths, spec.name, usage, "left by a previous instance, and not in use")
    state_dir = scope.owner.state_dir
    run_dir = scope.owner.run_dir
    for component, record in instances.records.items():
        is_own = record.mark.startswith(f"{scope.owner.name}/")
        if is_own and component not in scope.names and component not in instances.processes:
            file = instance_record.get_record_path(run_dir, component)
            directory = file.with_suffix("")
            usage = directory_users.find_directory_user(directory)
            yield _describe_unused_files([p for p in (file, directory) if p.exists()], component, usage, _NOT_LISTED)
    directories = (run_dir, state_dir, state_dir / "groups")
    unreadable = [d / name for d in directories for name in list_directory(d) if ".unreadable-" in name]
    if unreadable:
        yield _describe_unused_files(unreadable, "yrnode", "", "damaged, and kept for an operator to look at")


def _describe_unused_files(paths: list[Path], owner: str, usage: str, reason: str) -> Leftover:
    """Describe files that are removable unless they are in use. `usage`: what uses them, empty if nothing does."""
    status = LeftoverStatus.IN_USE if usage else LeftoverStatus.REMOVABLE
    return describe_files("files", paths, owner, status, usage or reason, removal=partial(_remove_files, paths))


def _remove_files(paths: list[Path]) -> str:
    user = directory_users.find_directory_user(*paths)
    if not user:
        remove_stale_files(paths)
    return user


def find_shared_logs(name: str, writers: str) -> Iterator[Leftover]:
    """Yield the log directory `name` below the home directory, if it exists. `writers`: what writes to it."""
    directory = Path.home() / name
    if directory.is_dir():
        reason = f"written by {writers} of this account; yrnode never removes it"
        yield describe_files("logs", [directory], "this account", LeftoverStatus.NOT_OURS, reason)


def describe_files(
    kind: str, files: Iterable[Path | str], owner: str, status: LeftoverStatus, reason: str, **fields: Any
) -> Leftover:
    paths = tuple(map(str, files))
    modified_at = []
    size = 0
    for path in paths:
        for file in (path, *(() if os.path.islink(path) else walk_files(path))):
            with contextlib.suppress(OSError):
                info = os.lstat(file)
                modified_at.append(info.st_mtime)
                size += min(info.st_size, info.st_blocks * 512)
    description = paths[0]
    if len(paths) > 1:
        names = ", ".join(os.path.basename(path) for path in paths[:3])
        description = f"{len(paths)} in {os.path.dirname(paths[0])}: {names}{', …' if len(paths) > 3 else ''}"
    age_s = round(max(0.0, time.time() - max(modified_at)), 1) if modified_at else None
    return Leftover(kind, description, owner, status, reason, age_s, size, paths, **fields)
