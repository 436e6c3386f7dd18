"""Write files so that they survive a power cut. All calls block, and may raise OSError."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def replace_file(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replace the file as a whole. If that fails, the previous file is unchanged."""
    create_directory(path.parent)
    new_file = path.with_name(f".{path.name}.new")
    try:
        # A leftover would keep its own mode and owner.
        new_file.unlink(missing_ok=True)
        with open(new_file, "xb", opener=lambda path, flags: os.open(path, flags, mode)) as f:
            f.write(content)
            f.flush()
            os.fsync(f.fileno())
        os.replace(new_file, path)
    except BaseException as e:
        with contextlib.suppress(OSError):
            new_file.unlink()
        if isinstance(e, OSError) and e.filename is None:
            # A failed write has no file name, which messages need.
            e.filename = str(path)
        raise
    sync_directory(path.parent)


def sync_directory(path: Path) -> None:
    """Write a directory's entries to disk, which the sync of a new or renamed file does not do."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as e:
        e.filename = str(path)
        raise
    finally:
        os.close(fd)


def create_directory(path: Path, mode: int = 0o777) -> None:
    """Create a directory if it is missing, and sync its parent. Missing parents get the default mode."""
    if not path.exists():
        create_directory(path.parent)
        path.mkdir(mode, exist_ok=True)
        sync_directory(path.parent)
