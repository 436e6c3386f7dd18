"""Read the limits and counters of this process's control group, which its components share. For cgroup v1 and v2."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from yrnode.process.paths import read_text

_UNLIMITED = 2**62
"""Instead of "max", version 1 shows a number above this one."""
_NUMBER_LINE = re.compile(r"^([^\s:]+)[: \t]+(\d+)(?!\S)", re.MULTILINE)
_LIMIT_FILES = {
    "memory": (
        ("memory.max", "memory.current", "memory.peak"),
        ("memory.limit_in_bytes", "memory.usage_in_bytes", "memory.max_usage_in_bytes"),
    ),
    "pids": (("pids.max", "pids.current", "pids.peak"),),
}


@dataclass(frozen=True)
class ResourceLimit:
    """One limit of a control group and its use, in bytes or tasks. Older kernels report no `peak`."""

    directory: Path
    maximum: int
    used: int
    peak: int | None


class ControlGroup:
    """Reads the limits and counters of this process's control group.

    `root`: where /proc and /sys are. A counter that the kernel does not have is 0.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._directories = {controller: _list_directories(root, controller) for controller in _LIMIT_FILES}
        # A kill is counted in the group of the killed process. Ancestors also count those of other services.
        self._oom_files = self._find_files("memory", "memory.events", "memory.oom_control")[:1]
        # Depending on the kernel, a rejected task is counted in its own group or in the one with the limit.
        limiting = [limit.directory / "pids.events" for limit in self.read_limits("pids")]
        self._task_files = {*self._find_files("pids", "pids.events")[:1], *limiting}

    def _find_files(self, controller: str, *names: str) -> list[Path]:
        paths = (directory / name for directory in self._directories[controller] for name in names)
        return [path for path in paths if os.path.exists(path)]

    def count_oom_kills(self) -> int:
        """Count the group's OOM kills, also those because the whole host was out of memory."""
        return sum(read_numbers(path).get("oom_kill", 0) for path in self._oom_files)

    def count_rejected_tasks(self) -> int:
        """Return a counter that grows when a limit prevents a new process or thread, possibly by more than one."""
        return sum(read_numbers(path).get("max", 0) for path in self._task_files)

    def read_limits(self, controller: str) -> list[ResourceLimit]:
        """Return the limits for "memory" or "pids" of the group and its ancestors, the tightest one first."""
        limits = []
        for directory in self._directories[controller]:
            for maximum_file, usage_file, peak_file in _LIMIT_FILES[controller]:
                maximum = _read_number(directory / maximum_file)
                if maximum is not None and (used := _read_number(directory / usage_file)) is not None:
                    limits.append(ResourceLimit(directory, maximum, used, _read_number(directory / peak_file)))
        return sorted(limits, key=lambda limit: limit.maximum - limit.used)


def _list_directories(root: Path, controller: str) -> list[Path]:
    """Return the directory of this process's group, and then those of its visible ancestors."""
    entries = [line.split(":", 2) for line in read_text(root / "proc/self/cgroup").splitlines()]
    paths = {name: Path(path) for _, names, path in entries for name in names.split(",")}
    # The line of version 2 names no controller. It has those that version 1 does not use.
    expected_kind, path = ("cgroup", paths[controller]) if controller in paths else ("cgroup2", paths.get(""))
    for line in read_text(root / "proc/self/mountinfo").splitlines():
        mount, _, file_system = line.partition(" - ")
        kind, _, options = file_system.split(" ", 2)
        if path is not None and kind == expected_kind and (kind == "cgroup2" or controller in options.split(",")):
            mounted, mount_point = mount.split(" ")[3:5]
            # In a container the path may be the host's, of which only the part below the mount point is visible.
            is_visible = path.is_relative_to(mounted) and ".." not in path.parts
            inside = path.relative_to(mounted) if is_visible else Path()
            return [root / mount_point.lstrip("/") / part for part in (inside, *inside.parents)]
    return []


def _read_number(path: Path) -> int | None:
    """Return the number in a file, or None if the file is missing or means "no limit"."""
    text = read_text(path).strip()
    return int(text) if text.isdigit() and int(text) < _UNLIMITED else None


def read_numbers(path: Path) -> dict[str, int]:
    """Read the numbers from lines such as `MemFree: 12 kB` and `active_file 12`, by name."""
    return {name: int(number) for name, number in _NUMBER_LINE.findall(read_text(path))}
