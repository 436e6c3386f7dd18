"""Limit the size of a component's log, to which the component appends while it runs: copy the file, then truncate it.

A pipe through yrnode would do this too, but then components could not write while yrnode is restarted.

    worker.log      is copied to worker.log.1 and truncated
    worker.log.1    becomes worker.log.2, and so on; the oldest file is removed

Output that is written between the end of the copy and the truncation, some microseconds later, is lost.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from pathlib import Path
from typing import NamedTuple

from yrnode.process.paths import create_file, list_directory

MAX_BYTES = 64 * 1024**2
MAX_ROTATED_FILES = 3
TAIL_BYTES = 1024**2
"""What is kept of a log if the disk has no room for a copy."""
DISK_FULL_ERRORS = (errno.ENOSPC, errno.EDQUOT)
_MODE = 0o640
"""The mode of rotated files. That of the log is not copied, because the component's user can change it."""
_BLOCK_BYTES = 1024**2
_MAX_LINE_BYTES = 64 * 1024
"""Longer lines may be cut."""


class Rotation(NamedTuple):
    """The result of a rotation. Bytes are lost if the disk is full, or else if the log has grown too fast."""

    lost_bytes: int
    is_disk_full: bool = False


def list_rotated_files(path: Path) -> list[Path]:
    """Return the rotated files of a log, oldest first."""
    found = []
    for name in list_directory(path.parent):
        base, _, number = name.rpartition(".")
        if base == path.name and number.isdecimal() and int(number) > 0:
            found.append((int(number), path.with_name(name)))
    return [file for _, file in sorted(found, reverse=True)]


def rotate_log(path: Path, max_bytes: int = MAX_BYTES, keep: int = MAX_ROTATED_FILES) -> Rotation | None:
    """Rotate a log that has `max_bytes` or more. None if there was nothing to do.

    If the disk has no room for the copy, the oldest files are removed first. If that is not enough, only the end is
    kept. At most twice `max_bytes` are copied, so that one call does not take long. OSError if files cannot be
    created or renamed in the directory: then the log is unchanged.
    """
    try:
        # A component's user may have put a link or a pipe there. Opening the pipe must not block.
        fd = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return None
    with open(fd, "rb+", buffering=0):
        info = os.fstat(fd)
        if not stat.S_ISREG(info.st_mode) or get_used_bytes(info) < max_bytes:
            return None
        return _rotate(fd, info, path, max_bytes, keep)


def get_used_bytes(info: os.stat_result) -> int:
    """Return the size on disk: a writer that does not append leaves a hole at the beginning of a truncated file."""
    return min(info.st_size, info.st_blocks * 512)


def check_removed_output(pid: int, log: tuple[int, int], max_bytes: int = MAX_BYTES) -> int | None:
    """Return the size of a removed log that a process still writes to.

    None if the log exists, or if it writes somewhere else. Such a log cannot be read any more, but fills the disk. It
    is truncated at `max_bytes`. `log`: its device and inode.
    """
    try:
        fd = os.open(f"/proc/{pid}/fd/1", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return None
    with open(fd, "rb+", buffering=0):
        info = os.fstat(fd)
        if (info.st_dev, info.st_ino) != log or info.st_nlink:
            return None
        if get_used_bytes(info) >= max_bytes:
            os.ftruncate(fd, 0)
        return get_used_bytes(info)


def _rotate(fd: int, info: os.stat_result, path: Path, max_bytes: int, keep: int) -> Rotation:
    rotated = list_rotated_files(path)
    while len(rotated) >= keep:
        rotated.pop(0).unlink(missing_ok=True)
    start = _find_start(fd, max(0, info.st_size - 2 * max_bytes))
    # Hidden until it is complete: readers consider every file that begins with the log's name.
    copy = path.with_name(f".{path.name}.new")
    newest = path.with_name(f"{path.name}.1")
    while (copied := _create_copy(fd, start, info.st_size - start, copy)) is None:
        if not rotated:
            return Rotation(_keep_end(fd, info, newest), is_disk_full=True)
        rotated.pop(0).unlink(missing_ok=True)
    copy_fd, copied_bytes = copied
    try:
        for file in rotated:
            os.rename(file, path.with_name(f"{path.name}.{int(file.suffix[1:]) + 1}"))
        os.rename(copy, newest)
        # What was written meanwhile.
        _copy_bytes(fd, start + copied_bytes, copy_fd, max_bytes)
        os.ftruncate(fd, 0)
    finally:
        os.close(copy_fd)
    return Rotation(max(0, get_used_bytes(info) - copied_bytes))


def _find_start(fd: int, offset: int) -> int:
    """Return where the copy begins: after a hole, or at the next line if older output is left out."""
    try:
        start = os.lseek(fd, offset, os.SEEK_DATA)
    except OSError:
        return offset
    if offset and start == offset:
        start += os.pread(fd, _MAX_LINE_BYTES, start).find(b"\n") + 1
    return start


def _create_copy(fd: int, start: int, size: int, copy: Path) -> tuple[int, int] | None:
    """Return the descriptor of the copy and its size. None without a copy if the disk is full."""
    file_system = os.statvfs(copy.parent)
    if file_system.f_bavail * file_system.f_frsize >= size:
        try:
            copy_fd = create_file(copy, _MODE)
        except OSError as e:
            if e.errno not in DISK_FULL_ERRORS:
                raise
        else:
            copied_bytes = _copy_bytes(fd, start, copy_fd, size)
            if copied_bytes is not None:
                return copy_fd, copied_bytes
            os.close(copy_fd)
    with contextlib.suppress(OSError):
        copy.unlink()
    return None


def _copy_bytes(fd: int, start: int, copy_fd: int, max_bytes: int) -> int | None:
    """Copy up to the end of the file. Returns the number of bytes, or None if they cannot be written."""
    copied = 0
    try:
        while copied < max_bytes and (block := os.pread(fd, min(_BLOCK_BYTES, max_bytes - copied), start + copied)):
            unwritten = memoryview(block)
            while unwritten:
                unwritten = unwritten[os.write(copy_fd, unwritten) :]
            copied += len(block)
    except OSError:
        return None
    return copied


def _keep_end(fd: int, info: os.stat_result, newest: Path) -> int:
    """Rotate a log without room for a copy, and return the number of lost bytes.

    Its end is kept in memory, and written into the room that the truncation makes.
    """
    end = os.pread(fd, TAIL_BYTES, max(0, info.st_size - TAIL_BYTES))
    os.ftruncate(fd, 0)
    lost_bytes = max(0, get_used_bytes(info) - len(end))
    with contextlib.suppress(OSError), open(create_file(newest, _MODE), "wb") as f:
        f.write(b"--- yrnode: disk full, %d bytes dropped\n" % lost_bytes + end)
    return lost_bytes
