"""Remove the files that an ended instance has left."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from yrnode.process.paths import remove_tree


def remove_stale_files(paths: Iterable[Path]) -> int:
    """Remove files and directories that only the ended instance used. Returns how many existed. OSError if one
    stays."""
    removed = 0
    for path in paths:
        removed += os.path.lexists(path)
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            path.unlink(missing_ok=True)
    return removed
