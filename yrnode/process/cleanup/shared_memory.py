"""Remove the shared memory of ended instances, as soon as no process maps it any more.

Until then it is listed in `run_dir/leftover-memory.json`, because the record of its instance is removed earlier.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from yrnode.model.message import Message
from yrnode.model.units import MB
from yrnode.process import json_file, process_table
from yrnode.process.log_rotation import get_used_bytes
from yrnode.process.paths import find_status
from yrnode.process.shared_memory import (
    SHARED_MEMORY_PREFIXES,
    SharedMemorySegment,
    list_mapped_memory,
    list_shared_memory,
)

LEFTOVERS_FILE = "leftover-memory.json"
_NOTABLE_SHARE = 0.05
_NAMED_FILES = 3
_LOCK = threading.Lock()


def load_remaining_memory(run_dir: Path) -> dict[SharedMemorySegment, int]:
    """Return the remaining segments of ended instances, each with its instance's start in clock ticks since boot."""
    try:
        data = json_file.read_json(run_dir / LEFTOVERS_FILE) or {}
        if data.get("boot") != process_table.read_boot_id():
            return {}
        segments = TypeAdapter(list[tuple[str, int, int, int]]).validate_python(data["segments"])
    except (json_file.UnreadableFile, KeyError, ValidationError):
        return {}
    return {SharedMemorySegment(path, device, inode): ticks for path, device, inode, ticks in segments}


def remove_instance_memory(
    run_dir: Path, segments: Iterable[SharedMemorySegment] = (), started_ticks: int = 0
) -> list[SharedMemorySegment]:
    """Remove these segments of an ended instance, and those that remain of earlier ones, unless a process maps them.

    A segment also remains if there is a process whose mapped memory cannot be read, unless that is older than the
    instance that created the segment (`started_ticks`), as the first process of a container is. Returns the removed
    ones. OSError if one cannot be removed, or if the remaining ones cannot be recorded.
    """
    path = run_dir / LEFTOVERS_FILE
    with _LOCK:
        known = {**load_remaining_memory(run_dir), **dict.fromkeys(segments, started_ticks)}
        remaining = {segment: ticks for segment, ticks in known.items() if segment.exists()}
        users, hidden_ticks = read_memory_users() if remaining else ({}, -1)
        removed = sorted(s for s, ticks in remaining.items() if s not in users and ticks > hidden_ticks)
        for segment in removed:
            Path(segment.path).unlink(missing_ok=True)
            del remaining[segment]
        if remaining:
            rest = [(*segment, ticks) for segment, ticks in remaining.items()]
            json_file.write_json(path, {"boot": process_table.read_boot_id(), "segments": rest})
        else:
            path.unlink(missing_ok=True)
        return removed


def describe_unused_memory(total_bytes: int) -> str:
    """Name the largest files that engines have created and that no process maps.

    The result is empty if they are only a small part of `total_bytes`, the size of /dev/shm. It is no proof that they
    may be removed, because their users may run in another container.
    """
    paths = [path for path in list_shared_memory() if path.startswith(SHARED_MEMORY_PREFIXES)]
    users, hidden_ticks = read_memory_users() if paths else ({}, -1)
    mapped = {segment.path for segment in users}
    unmapped = {path: status for path in paths if path not in mapped and (status := find_status(path))}
    # The maps of another user's processes may be unreadable.
    certain = (path for path, status in unmapped.items() if hidden_ticks < 0 or status.st_uid == os.geteuid())
    sizes = {path: get_used_bytes(unmapped[path]) for path in certain}
    unused_bytes = sum(sizes.values())
    if unused_bytes <= _NOTABLE_SHARE * total_bytes:
        return ""
    largest = sorted(sizes, key=lambda path: (-sizes[path], path))[:_NAMED_FILES]
    names = ", ".join(Path(path).name for path in largest)
    more = Message(" and {} more", " 及另外 {} 个", len(sizes) - len(largest)) if len(sizes) > len(largest) else ""
    return Message(
        "dead ranks have probably left {} MiB that no process here maps: {}{}",
        "有 {} MiB 未被本机任何进程映射，很可能是已终止的 rank 所遗留：{}{}",
        unused_bytes // MB,
        names,
        more,
    )


def read_memory_users() -> tuple[dict[SharedMemorySegment, int], int]:
    """Return a process that maps each segment, and the start of the youngest process with unreadable maps.

    That start is -1 if there is no such process.
    """
    users: dict[SharedMemorySegment, int] = {}
    hidden_ticks = -1
    for process in process_table.list_processes():
        try:
            users |= dict.fromkeys(list_mapped_memory(process.pid), process.pid)
        except PermissionError:
            hidden_ticks = max(hidden_ticks, process.start_ticks)
    return users, hidden_ticks
