"""Remove files from the page cache, and see how much of them is there."""

from __future__ import annotations

import os
from pathlib import Path

from yrnode.features.read_ahead.read_ahead_helper import read_resident_share


def evict_file(path: Path) -> None:
    with open(path, "rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def clear_file(path: Path, size: int) -> None:
    """Replace the file with a sparse one. Its pages are not resident until they are read, even on a ramfs."""
    with open(path, "wb") as file:
        file.truncate(size)


def read_share(path: Path) -> float:
    with open(path, "rb") as file:
        return read_resident_share(file.fileno(), 0, path.stat().st_size)
