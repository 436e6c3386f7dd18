"""Create, open, walk and remove files in directories that users of components can change at any time."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import shutil
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


def make_passable(path: Path) -> None:
    """Create the directory and its missing parents so that other users can pass them, but not list them.

    The umask does not matter, and existing directories stay as they are. OSError if one cannot be created.
    """
    if not path.parent.exists():
        make_passable(path.parent)
    try:
        path.mkdir()
    except FileExistsError:
        if not path.is_dir():
            raise
    else:
        path.chmod(0o711)


def create_file(path: Path, mode: int) -> int:
    """Replace a file by a new one, and return its descriptor. OSError if it cannot be created.

    The old one is not written to: in a component's own directory it may be a link to a foreign file.
    """
    path.unlink(missing_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)


@contextlib.contextmanager
def open_fd(path: Path | str, flags: int, directory_fd: int | None = None) -> Iterator[int]:
    """Yield a file descriptor that is closed at the end of the block.

    `directory_fd`: where a relative path begins.
    """
    fd = os.open(path, flags | os.O_CLOEXEC, dir_fd=directory_fd)
    try:
        yield fd
    finally:
        os.close(fd)


def open_regular(path: Path) -> BinaryIO:
    """Open an existing file to read it. OSError for a link, which may lead to a foreign file, and for a pipe or a
    device, which may never end."""
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        os.close(fd)
        raise OSError(errno.EINVAL, "not a regular file", str(path))
    return open(fd, "rb")


def walk_files(top: Path | str, max_entries: int = 100_000) -> Iterator[str]:
    """Yield the files below a directory, links not followed and unreadable directories left out.

    os.walk fails if a component's user has nested a thousand directories.
    """
    directories = [str(top)]
    while directories and max_entries > 0:
        with contextlib.suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in itertools.islice(entries, max_entries):
                max_entries -= 1
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                else:
                    yield entry.path


def read_text(path: Path | str) -> str:
    """Return the text of a file, or an empty string if it cannot be read."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def list_directory(path: Path | str) -> list[str]:
    """Return the sorted names in a directory, none if it cannot be read."""
    try:
        return sorted(os.listdir(path))
    except OSError:
        return []


def find_status(path: Path | str, *, follow_symlinks: bool = False) -> os.stat_result | None:
    """Return the status of a file, or None if it does not exist or cannot be reached."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks)
    except OSError:
        return None


def get_owner(path: Path | str) -> int | None:
    """Return the uid of the file's owner, None if the file does not exist. Links are not followed."""
    return status.st_uid if (status := find_status(path)) else None


def rename_aside(path: Path, suffix: str) -> Path:
    """Rename a file or directory to the first free name of `<name>.<suffix>-1`, `-2` and so on. OSError if it
    fails."""
    for number in range(1, 1000):
        aside = path.with_name(f"{path.name}.{suffix}-{number}")
        if not os.path.lexists(aside):
            os.rename(path, aside)
            return aside
    raise FileExistsError(errno.EEXIST, "remove what was moved aside", str(aside))


def remove_tree(top: Path) -> None:
    """Remove a directory with everything in it, links not followed. OSError if something remains."""
    try:
        shutil.rmtree(top)
    except RecursionError:
        # Nested too deep for Python.
        subprocess.run(["rm", "-rf", "--", top], stderr=subprocess.DEVNULL, check=False)
        if top.exists():
            raise OSError(errno.ENOTEMPTY, "cannot be removed", str(top)) from None


def parse_mounts(mountinfo: str) -> dict[str, str]:
    """Return the file system of each mount point. Of several mounts on one directory, the last one is visible."""
    lines = (line.partition(" - ") for line in mountinfo.splitlines())
    return {left.split()[4].replace("\\040", " "): right.split()[0] for left, _, right in lines if right}


def find_existing_parent(path: Path) -> Path:
    """Return the path itself if it exists, or else the nearest directory above it that does."""
    return next((place for place in (path, *path.parents) if place.exists()), path)
