"""Read how much memory is free for a component, and how much clients of ended datasystem workers still hold.

A worker's shared memory is a memfd, not a file in /dev/shm. It exists until its last client has unmapped it, even if
the worker ended long ago.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from yrnode.cleanup import inventory
from yrnode.model.memory import MemoryRequirement, MemoryStatus, RetainedMemory
from yrnode.process import process_table
from yrnode.process.control_group import ControlGroup, read_numbers
from yrnode.process.launch import InstanceOwner
from yrnode.process.ownership import list_instance_processes
from yrnode.process.paths import list_directory, read_text
from yrnode.process.process_table import ProcessInfo

WORKER_MEMORY_NAME = b"/memfd:datasystem"
"""The beginning of its name in /proc/PID/maps."""
WORKER = "datasystem_work"
"""The worker's process name, which the kernel truncates."""
_KIB = 1024
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")


def read_available_memory(huge: bool, root: Path = Path("/")) -> MemoryStatus | None:
    """The memory that a new process can use: huge pages, or what the host and all its control groups have left.

    None if the kernel does not report it. `root`: where /proc and /sys are.
    """
    info = read_numbers(root / "proc/meminfo")
    if "MemAvailable" not in info:
        return None
    if huge:
        page_bytes = info.get("Hugepagesize", 0) * _KIB
        overcommit = read_text(root / "proc/sys/vm/nr_overcommit_hugepages").strip()
        surplus = max(0, int(overcommit if overcommit.isdigit() else 0) - info.get("HugePages_Surp", 0))
        # Pages that are reserved by a mapping still count as free.
        free = info.get("HugePages_Free", 0) - info.get("HugePages_Rsvd", 0) + surplus
        total = info.get("HugePages_Total", 0) + surplus
        return MemoryStatus(free * page_bytes, total * page_bytes, "huge pages")
    status = MemoryStatus(info["MemAvailable"] * _KIB, info.get("MemTotal", 0) * _KIB, "MemAvailable")
    for group, limit, used in read_memory_limits(root):
        status = replace(status, total_bytes=min(status.total_bytes, limit))
        if limit - used < status.free_bytes:
            status = replace(status, free_bytes=limit - used, source=f"memory limit of the control group {group}")
    return status


def read_memory_limits(root: Path) -> Iterator[tuple[Path, int, int]]:
    """The control groups of this process that limit memory, each with its limit and its usage in bytes."""
    for limit in ControlGroup(root).read_limits("memory"):
        statistics = read_numbers(limit.directory / "memory.stat")
        # Version 1 has each number twice. Like its usage, the total includes the groups below.
        reclaimable = sum(statistics.get(f"total_{name}", statistics.get(name, 0)) for name in _RECLAIMABLE)
        yield limit.directory, limit.maximum, max(0, limit.used - reclaimable)


def read_touched_bytes(worker_pid: int) -> int:
    """How much of a running worker's shared memory takes memory already. 0 if that is not known."""
    sizes = {}
    directory = Path(f"/proc/{worker_pid}/fd")
    for name in list_directory(directory):
        with contextlib.suppress(OSError):
            if os.readlink(bytes(directory / name)).startswith(WORKER_MEMORY_NAME):
                info = (directory / name).stat()
                sizes[info.st_ino] = info.st_blocks * 512
    return sum(sizes.values())


def find_retained_memory(need: MemoryRequirement, owner: InstanceOwner) -> tuple[RetainedMemory, ...]:
    """Memory of ended workers that running processes still map."""
    sizes: dict[tuple[bytes, bytes], int] = defaultdict(int)
    users: dict[tuple[bytes, bytes], set[ProcessInfo]] = defaultdict(set)
    for process in process_table.list_processes():
        for file, size in _read_worker_memory(process.pid, need):
            sizes[file] = max(sizes[file], size)
            users[file].add(process)
    unused = [file for file in sizes if all(process.comm != WORKER for process in users[file])]
    if not unused:
        return ()
    records = inventory.load_records(owner).items()
    components = {process.pid: name for name, record in records for process in list_instance_processes(record)}
    retained: dict[frozenset[str], int] = defaultdict(int)
    for file in unused:
        holders = frozenset(components.get(p.pid, f"pid {p.pid} ({p.comm})") for p in users[file])
        retained[holders] += sizes[file]
    return tuple(RetainedMemory(size, holders) for holders, size in retained.items())


def _read_worker_memory(pid: int, need: MemoryRequirement) -> Iterator[tuple[tuple[bytes, bytes], int]]:
    """The workers' memory that a process maps: device and inode of each file, and its size in bytes."""
    try:
        with open(f"/proc/{pid}/maps", "rb") as f:
            lines = [line.split(maxsplit=5) for line in f if WORKER_MEMORY_NAME in line]
    except OSError:
        return
    for span, _, _, device, inode, *name in lines:
        if name and name[0].startswith(WORKER_MEMORY_NAME):
            yield (device, inode), _get_used_bytes(pid, os.fsdecode(span), need)


def _get_used_bytes(pid: int, span: str, need: MemoryRequirement) -> int:
    first, _, last = span.partition("-")
    length = min(int(last, 16) - int(first, 16), need.size_bytes)
    if need.huge_pages:
        # Huge pages are reserved for the whole file.
        return length
    try:
        # The whole file, of which this client may have used only a part.
        return os.stat(f"/proc/{pid}/map_files/{span}").st_blocks * 512
    except OSError:
        # Only root can read this. The file cannot take more than its length.
        return length
