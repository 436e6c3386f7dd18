"""Read the stacks that vLLM's watchdog writes when a step takes too long. Each process has its own file."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Collection
from pathlib import Path

from yrnode.process.paths import open_regular

MAX_READ_BYTES = 256 * 1024
_FILE_NAME = re.compile(r"VLLM_STACK_DUMP_for_(\w+)_(\d+)\.log")
_FRAME = re.compile(r'^  File "([^"\n]{1,500})", line (\d+), in (\S{1,80})', re.MULTILINE)


def list_dumps(directory: Path) -> list[Path]:
    """List the stack dumps, oldest first."""
    try:
        paths = [path for path in directory.iterdir() if _FILE_NAME.fullmatch(path.name)]
        return sorted(paths, key=lambda path: path.lstat().st_mtime)
    except OSError:
        return []


def describe_dumps(directory: Path, pids: Collection[int], since: float) -> str:
    """Return where one of these processes was, if any has written a dump since this wall time.

    Otherwise an empty string.
    """
    frames: dict[str, str] = {}
    for path in list_dumps(directory):
        name = _FILE_NAME.fullmatch(path.name)
        if name and int(name[2]) in pids and (frame := _read_innermost_frame(path, since)):
            frames[name[1]] = frame
    if not frames:
        return ""
    # The engine waits for its workers, and most workers wait for the one that is somewhere else.
    counts = Counter(frames.values())
    process = min(frames, key=lambda name: (not name.startswith("worker"), counts[frames[name]], name))
    return f"{process} was in {frames[process]}, stacks in {directory}"


def _read_innermost_frame(path: Path, since: float) -> str:
    """Return the innermost frame of the main thread in the file's last dump."""
    with contextlib.suppress(OSError), open_regular(path) as file:
        info = os.fstat(file.fileno())
        file.seek(max(0, info.st_size - MAX_READ_BYTES))
        _, found, stack = file.read(MAX_READ_BYTES).decode("utf-8", "replace").rpartition("--- (Main)")
        if found and info.st_mtime >= since and (frames := _FRAME.findall(stack.partition("\n--- ")[0])):
            source, line, function = frames[-1]
            return f"{function} at {os.path.basename(source)}:{line}"
    return ""
