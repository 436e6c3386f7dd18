"""Read how close the processes of the components are to the limits of the host.

A read of /proc/PID/maps waits while that process is blocked in a page fault, so this runs in a thread.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.explain.incidents.low_resources import HYSTERESIS, RULES
from yrnode.model.facts import ComponentView
from yrnode.model.resources import Resource, ResourceUse
from yrnode.model.units import MB
from yrnode.process import process_table
from yrnode.process.cleanup.shared_memory import describe_unused_memory
from yrnode.process.control_group import ControlGroup, read_numbers
from yrnode.process.paths import read_text
from yrnode.process.process_table import ProcessInfo
from yrnode.programs.base.spec.memory import read_memory_limits
from yrnode.programs.datasystem.worker_memory import read_touched_bytes

MAX_EXAMINED_FILES = 100
_KIB = 1024
_SOFT_LIMIT = re.compile(r"^Max (open files|processes|address space) +(\d+)", re.MULTILINE)
_FILE_KINDS = {"socket": "sockets", "pipe": "pipes", "anon_inode": "event or timer descriptors"}


@dataclass(frozen=True)
class _Member:
    """One process of an instance. `status`: the numbers of /proc/PID/status, with sizes in KiB."""

    owner: ComponentView
    process: ProcessInfo
    status: Mapping[str, int]
    limits: Mapping[str, int]

    def __str__(self) -> str:
        return f"pid {self.process.pid} ({self.process.comm})"

    def create_use(self, resource: Resource, used: int, limit: int) -> ResourceUse:
        return ResourceUse(resource, used, limit, str(self), self.owner.name, self.owner.instance)


def read_resources(
    instances: Sequence[ComponentView], control_group: ControlGroup, root: Path = Path("/")
) -> list[ResourceUse]:
    """Return the fullest limit of each kind, for each component and for the node.

    `root`: where the host's figures are.
    """
    processes = [process for process in process_table.list_processes() if not process.has_exited]
    members = list(_read_members(instances, processes))
    max_maps = _read_setting(root, "vm/max_map_count")
    uses = [use for member in members for use in _read_process_limits(member, max_maps)]
    uses += [*_read_tasks(members, processes, control_group, root), *_read_memory(members, root)]
    uses += _read_host_files(root)
    fullest = {use.key: use for use in sorted(uses, key=lambda use: use.ratio) if use.limit > 0}
    return sorted(fullest.values(), key=lambda use: use.key)


def _read_members(instances: Iterable[ComponentView], processes: Sequence[ProcessInfo]) -> Iterator[_Member]:
    """Yield each instance's main process, its session and their descendants.

    No signal depends on this, so nothing has to be proven.
    """
    related: dict[int, list[int]] = defaultdict(list)
    for process in processes:
        related[process.ppid].append(process.pid)
        related[process.session_id].append(process.pid)
    unassigned = {process.pid: process for process in processes}
    for owner in instances:
        pids = [owner.pid] if owner.pid else []
        while pids:
            if (found := unassigned.pop(pids.pop(), None)) is not None:
                pids += related[found.pid]
                directory = Path(f"/proc/{found.pid}")
                limits = {name: int(value) for name, value in _SOFT_LIMIT.findall(read_text(directory / "limits"))}
                yield _Member(owner, found, read_numbers(directory / "status"), limits)


def _read_process_limits(member: _Member, max_maps: int) -> Iterator[ResourceUse]:
    """Yield a process's use of open files, memory maps and address space.

    A process that has ended, or that this user may not read, has no figures.
    """
    directory = f"/proc/{member.process.pid}"
    with contextlib.suppress(OSError):
        names = os.listdir(f"{directory}/fd")
        use = member.create_use(Resource.OPEN_FILES, len(names), member.limits.get("open files", 0))
        yield replace(use, note=_describe_files(directory, names)) if use.ratio > 0.5 else use
    with contextlib.suppress(OSError):
        count = process_table.read_proc_file(f"{directory}/maps").count(b"\n")
        yield member.create_use(Resource.MEMORY_MAPS, count, max_maps)
    size = member.status.get("VmSize", 0) * _KIB
    yield member.create_use(Resource.ADDRESS_SPACE, size, member.limits.get("address space", 0))


def _describe_files(directory: str, names: Sequence[str]) -> str:
    kinds: Counter[str] = Counter()
    for name in names[:: len(names) // MAX_EXAMINED_FILES + 1]:
        with contextlib.suppress(OSError):
            target = os.readlink(f"{directory}/fd/{name}")
            kinds[_FILE_KINDS.get(target.partition(":")[0]) or f"in {os.path.dirname(target) or '/'}"] += 1
    return "".join(f"most are {kind}" for kind, count in kinds.most_common(1) if 2 * count > sum(kinds.values()))


def _read_tasks(
    members: Sequence[_Member], processes: Sequence[ProcessInfo], control_group: ControlGroup, root: Path
) -> Iterator[ResourceUse]:
    threads: Counter[str] = Counter()
    for member in members:
        threads[member.owner.name] += member.status.get("Threads", 0)
    note = "".join(f"of the components, {name} uses the most: {count}" for name, count in threads.most_common(1))
    for limit in control_group.read_limits("pids"):
        yield ResourceUse(Resource.GROUP_TASKS, limit.used, limit.maximum, f"cgroup {limit.directory}", note=note)
    if total := re.search(r"/(\d+)", read_text(root / "proc/loadavg")):
        maximum = min(_read_setting(root, "kernel/threads-max"), _read_setting(root, "kernel/pid_max"))
        yield ResourceUse(Resource.HOST_TASKS, int(total[1]), maximum, "the host", note=note)
    # The kernel does not apply this limit to root.
    limits = {(m.status["Uid"], m.limits.get("processes", 0)) for m in members if m.status.get("Uid")}
    by_user = _count_threads_by_user(processes if limits else ())
    for uid, maximum in limits:
        yield ResourceUse(Resource.USER_TASKS, by_user[uid], maximum, f"user {uid}", note=note)


def _count_threads_by_user(processes: Iterable[ProcessInfo]) -> Counter[int]:
    counts: Counter[int] = Counter()
    for process in processes:
        with contextlib.suppress(OSError):
            tasks = os.stat(f"/proc/{process.pid}/task")
            counts[tasks.st_uid] += tasks.st_nlink - 2
    return counts


def _read_memory(members: Sequence[_Member], root: Path) -> Iterator[ResourceUse]:
    """Yield the use of memory in the control groups, on the host and in /dev/shm.

    The page cache counts as free. The worker's shared memory and huge pages are reserved on purpose.
    """
    note = ""
    if largest := max(members, key=lambda member: member.status.get("RssAnon", 0), default=None):
        size = largest.status.get("RssAnon", 0) * _KIB // MB
        note = f"of the components, {largest} of {largest.owner.name} uses the most: {size} MiB"
    reserved = sum(_read_reserved_bytes(member) for member in members if member.owner.spec.required_memory)
    for group, limit, used in read_memory_limits(root):
        yield ResourceUse(Resource.GROUP_MEMORY, used, limit, f"cgroup {group}", note=note, reserved=reserved)
    info = read_numbers(root / "proc/meminfo")
    if "MemAvailable" in info and "MemTotal" in info:
        total = info["MemTotal"] * _KIB
        used = (info["MemTotal"] - info["MemAvailable"]) * _KIB
        reserved += info.get("HugePages_Total", 0) * info.get("Hugepagesize", 0) * _KIB
        yield ResourceUse(Resource.HOST_MEMORY, used, total, "the host", note=note, reserved=reserved)
    with contextlib.suppress(OSError):
        disk = os.statvfs(root / "dev/shm")
        used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        size = disk.f_blocks * disk.f_frsize
        # The search reads the memory maps of all processes.
        may_be_low = used >= (RULES[Resource.SHARED_MEMORY].threshold - HYSTERESIS) * size > 0
        note = describe_unused_memory(size) if may_be_low else ""
        yield ResourceUse(Resource.SHARED_MEMORY, used, size, "/dev/shm", note=note)  # noqa: S108


def _read_reserved_bytes(worker: _Member) -> int:
    """Return the shared memory that the worker has in use.

    The worker's own figure lacks the pages that only its clients have touched.
    """
    return max(worker.status.get("RssShmem", 0) * _KIB, read_touched_bytes(worker.process.pid))


def _read_host_files(root: Path) -> Iterator[ResourceUse]:
    numbers = [int(word) for word in read_text(root / "proc/sys/fs/file-nr").split() if word.isdigit()]
    if numbers:
        yield ResourceUse(Resource.HOST_FILES, numbers[0], numbers[-1], "the host")


def _read_setting(root: Path, name: str) -> int:
    """Return a numeric sysctl, or 0 if the kernel does not show it."""
    text = read_text(root / "proc/sys" / name).strip()
    return int(text) if text.isdigit() else 0
