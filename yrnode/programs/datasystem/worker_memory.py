"""Read how much memory a worker uses, and how much the clients of ended workers still hold.

A worker's shared memory is a memfd, not a file in /dev/shm. It exists until its last client has unmapped it, even if
the worker ended long ago.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterator

from yrnode.model.facts import ComponentView
from yrnode.model.memory import MemoryRequirement, RetainedMemory
from yrnode.policy.components.memory import compute_budget
from yrnode.process import process_table
from yrnode.process.cleanup import inventory
from yrnode.process.launch import InstanceOwner
from yrnode.process.paths import list_directory
from yrnode.process.process_table import ProcessInfo
from yrnode.programs.base.spec.memory import read_available_memory

WORKER_MEMORY_NAME = b"/memfd:datasystem"
"""The beginning of its name in /proc/PID/maps."""
WORKER = "datasystem_work"
"""The worker's process name, which the kernel truncates."""


def read_touched_bytes(worker_pid: int) -> int:
    """Return how much of a running worker's shared memory takes memory already. 0 if that is not known."""
    sizes = {}
    directory = f"/proc/{worker_pid}/fd"
    for name in list_directory(directory):
        link = f"{directory}/{name}".encode()
        with contextlib.suppress(OSError):
            if os.readlink(link).startswith(WORKER_MEMORY_NAME):
                info = os.stat(link)
                sizes[info.st_ino] = info.st_blocks * 512
    return sum(sizes.values())


def find_retained_memory(need: MemoryRequirement, owner: InstanceOwner) -> tuple[RetainedMemory, ...]:
    """Find the memory of ended workers that running processes still map."""
    sizes: dict[tuple[bytes, bytes], int] = defaultdict(int)
    users: dict[tuple[bytes, bytes], set[ProcessInfo]] = defaultdict(set)
    for process in process_table.list_processes():
        for file, size in _read_worker_memory(process.pid, need):
            sizes[file] = max(sizes[file], size)
            users[file].add(process)
    unused = [file for file in sizes if all(process.comm != WORKER for process in users[file])]
    if not unused:
        return ()
    running = inventory.find_recorded_processes(inventory.load_records(owner))
    components = {process.pid: name for name, processes in running.items() for process in processes}
    retained: dict[frozenset[str], int] = defaultdict(int)
    for file in unused:
        holders = frozenset(components.get(p.pid, f"pid {p.pid} ({p.comm})") for p in users[file])
        retained[holders] += sizes[file]
    return tuple(RetainedMemory(size, holders) for holders, size in retained.items())


def _read_worker_memory(pid: int, need: MemoryRequirement) -> Iterator[tuple[tuple[bytes, bytes], int]]:
    """Return the workers' memory that a process maps: device and inode of each file, and its size in bytes."""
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


def read_budget(worker: ComponentView | None) -> int:
    """Return the bytes that optional work may use, beside the whole cache of the worker and a reserve."""
    touched_bytes = read_touched_bytes(worker.pid) if worker and worker.pid else 0
    available = read_available_memory(huge=False)
    if available is None:
        return 0
    return compute_budget(available, worker.spec.required_memory if worker else None, touched_bytes)
