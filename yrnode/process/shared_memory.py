"""POSIX shared memory: files in /dev/shm, and the processes that map them."""

from __future__ import annotations

import os
from typing import NamedTuple

from yrnode.process import process_table
from yrnode.process.paths import find_status, list_directory

_DIRECTORY = "/dev/shm/"  # noqa: S108  the kernel's place for POSIX shared memory
SHARED_MEMORY_PREFIXES = tuple(_DIRECTORY + name for name in ("psm_", "sem.mp-", "vllm_offload_"))
"""How the names of files begin that engines create in /dev/shm."""


class SharedMemorySegment(NamedTuple):
    """A file in /dev/shm. Device and inode identify it: its name can be given to another file."""

    path: str
    device: int
    inode: int

    def exists(self) -> bool:
        """Whether the path still leads to this very file."""
        return find_segment(self.path) == self


def find_segment(path: str) -> SharedMemorySegment | None:
    status = find_status(path)
    return SharedMemorySegment(path, status.st_dev, status.st_ino) if status else None


def list_shared_memory() -> tuple[str, ...]:
    """Return the paths in /dev/shm, subdirectories not searched."""
    return tuple(_DIRECTORY + name for name in list_directory(_DIRECTORY))


def list_mapped_memory(pid: int) -> set[SharedMemorySegment]:
    """Return the files right in /dev/shm that a process maps, without deleted ones.

    Raises PermissionError if this user may not see what the process maps.
    """
    segments: set[SharedMemorySegment] = set()
    renamed: set[tuple[int, int]] = set()
    try:
        maps = process_table.read_proc_file(f"/proc/{pid}/maps")
    except (FileNotFoundError, ProcessLookupError):
        return segments
    directory = _DIRECTORY.encode()
    for line in maps.split(b"\n") if directory in maps else ():
        fields, found, name = line.partition(directory)
        if not found or b"/" in name:
            continue
        device, inode = fields.split()[3:5]
        major, minor = device.split(b":")
        file = os.makedev(int(major, 16), int(minor, 16)), int(inode)
        if not name.endswith(b" (deleted)"):
            segments.add(SharedMemorySegment(_DIRECTORY + os.fsdecode(name), *file))
        elif name.startswith(b"sem."):
            # A semaphore is mapped under a temporary name and then linked to its own. For the process that creates
            # it, the kernel continues to show the first name, as deleted.
            renamed.add(file)
    return segments | _find_by_inode(renamed) if renamed else segments


def _find_by_inode(files: set[tuple[int, int]]) -> set[SharedMemorySegment]:
    """Return the files with these devices and inodes, under their present names."""
    return {s for s in map(find_segment, list_shared_memory()) if s is not None and (s.device, s.inode) in files}
