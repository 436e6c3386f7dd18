"""Read how much memory a new process can use."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from yrnode.model.memory import MemoryStatus
from yrnode.process.control_group import ControlGroup, read_numbers
from yrnode.process.paths import read_text

_KIB = 1024
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")


def read_available_memory(huge: bool, root: Path = Path("/")) -> MemoryStatus | None:
    """Return the memory that a new process can use: huge pages, or what the host and all its control groups have
    left.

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
    """Return the control groups of this process that limit memory, each with its limit and its usage in bytes."""
    for limit in ControlGroup(root).read_limits("memory"):
        statistics = read_numbers(limit.directory / "memory.stat")
        # Version 1 has each number twice. Like its usage, the total includes the groups below.
        reclaimable = sum(statistics.get(f"total_{name}", statistics.get(name, 0)) for name in _RECLAIMABLE)
        yield limit.directory, limit.maximum, max(0, limit.used - reclaimable)
