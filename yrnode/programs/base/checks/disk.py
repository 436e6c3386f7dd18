"""Check whether the node's directories can be written, and find the component that fills them."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.model.message import Message, join_messages
from yrnode.model.resources import Resource, ResourceUse
from yrnode.model.write_errors import WriteError, find_write_error
from yrnode.process.log_rotation import get_used_bytes
from yrnode.process.paths import create_file, find_status, walk_files

LOW_BYTES = 32 * 1024**2
LOW_INODES = 64
START_BYTES = 1024**2
"""What a start writes: its record, its files and the first lines of its log."""
MAX_WALKED_FILES = 5_000
_MB = 1024**2


def probe_directory(name: str, path: Path, writer: str) -> CheckResult:
    """Write, sync and remove a small file. `writer` describes the component that fills the disk, for the detail."""
    try:
        disk = os.statvfs(path)
        if disk.f_flag & os.ST_RDONLY:
            return fail(Message("{} {} is on a read-only file system", "{} {} 位于只读文件系统", name, path))
        problem = _describe_full_disk(disk)
        with _create_probe_file(path) as fd:
            os.write(fd, b"x" * 4096)
            os.fsync(fd)
    except OSError as e:
        problem = explain_write_error(path, e)
    if problem:
        needs_room = find_write_error(problem) in (WriteError.SPACE, WriteError.QUOTA)
        return fail(
            join_messages("; ", (Message("{} {} {}", "{} {} {}", name, path, problem), writer if needs_room else ""))
        )
    free = disk.f_bavail * disk.f_frsize
    return ok(Message("{} {}: {:.0f} MB free", "{} {}：剩余 {:.0f} MB", name, path, free / _MB))


def read_disk_uses(name: str, path: Path, writer: str) -> list[ResourceUse]:
    """Return the space and the inodes of the directory's file system. As for df, root's reserve does not count."""
    try:
        disk = os.statvfs(path)
    except OSError:
        return []
    device = get_device(path)
    create_use = partial(
        ResourceUse,
        holder=Message("the file system of {} {}", "{} {} 所在的文件系统", name, path),
        instance=str(device),
    )
    inodes = disk.f_files - disk.f_ffree
    uses = [create_use(Resource.DISK_INODES, inodes, inodes + disk.f_favail)]
    # The space of /dev/shm is a resource of its own.
    if device != get_device(Path("/dev/shm")):  # noqa: S108
        used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        note = Message("of the components, {}", "各组件中，{}", writer) if writer else ""
        uses.append(create_use(Resource.DISK_SPACE, used, used + disk.f_bavail * disk.f_frsize, note=note))
    return [use for use in uses if 0 < use.used <= use.limit]


def find_unwritable(paths: Iterable[Path]) -> str:
    """Describe the first directory without room for a start, if any. Missing directories are created."""
    for path in paths:
        try:
            path.mkdir(parents=True, exist_ok=True)
            with _create_probe_file(path) as fd:
                # Reserves the space without writing: a start must not wait for a slow disk.
                os.posix_fallocate(fd, 0, START_BYTES)
        except OSError as e:
            return f"{path} " + explain_write_error(path, e)
    return ""


def explain_write_error(path: Path, error: OSError) -> str:
    """Return why the directory cannot be written: "is full: 0.5 MB free"."""
    problem = ""
    if error.errno == errno.ENOSPC:
        with contextlib.suppress(OSError):
            problem = _describe_full_disk(os.statvfs(path))
    return problem or Message("cannot be written: {}", "无法写入：{}", error.strerror)


def _describe_full_disk(disk: os.statvfs_result) -> str:
    free = disk.f_bavail * disk.f_frsize
    if free < LOW_BYTES:
        return Message("is full: {:.1f} MB free", "已满：剩余 {:.1f} MB", free / _MB)
    if disk.f_files and disk.f_favail < LOW_INODES:
        return Message("is out of inodes: {} inodes free", "的 inode 已耗尽：剩余 {} 个", disk.f_favail)
    return ""


@contextlib.contextmanager
def _create_probe_file(directory: Path) -> Iterator[int]:
    # A start and the periodic check may write to the same directory at the same time, in different threads.
    path = directory / f".yrnode-probe-{threading.get_native_id()}"
    fd = create_file(path, 0o600)
    try:
        yield fd
    finally:
        os.close(fd)
        path.unlink(missing_ok=True)


def get_disk_usage(roots: Iterable[Path]) -> int:
    """Return the bytes that files and directories use.

    Counts some thousand files of each and does not follow links.
    """
    used = 0
    for path in (path for root in roots for path in (str(root), *walk_files(root, MAX_WALKED_FILES))):
        with contextlib.suppress(OSError):
            status = os.lstat(path)
            used += get_used_bytes(status) if stat.S_ISREG(status.st_mode) else 0
    return used


@dataclass
class DiskGrowth:
    """The size and growth of each component's files, by (device, component)."""

    _sizes: Mapping[tuple[int, str], int] = field(default_factory=dict)
    _rates: Mapping[tuple[int, str], float] = field(default_factory=dict)
    _sampled_at: float | None = None

    def add_sample(self, now: float, files: Mapping[str, Iterable[Path]]) -> None:
        """Measure the disk usage of each component, and how fast it grows.

        `files`: each component's files and directories. `now` in monotonic seconds.
        """
        sizes: Counter[tuple[int, str]] = Counter()
        for name, paths in files.items():
            for path in paths:
                if (device := get_device(path)) is not None:
                    sizes[device, name] += get_disk_usage([path])
        if self._sampled_at is not None and now > self._sampled_at:
            elapsed_s = now - self._sampled_at
            self._rates = {key: (size - self._sizes.get(key, size)) / elapsed_s for key, size in sizes.items()}
        self._sizes = sizes
        self._sampled_at = now

    def find_fastest_writer(self, device: int | None) -> tuple[str, str]:
        """Return the name and description of the component that fills a device: the fastest writer, or else the one
        with the largest files. Both are empty if there is none.
        """
        writes = (self._rates, _MB / 10, Message("{} writes {:.1f} MB/s", "{} 的写入速率为 {:.1f} MB/s"))
        holds = (self._sizes, LOW_BYTES, Message("{} holds {:.0f} MB", "{} 占用 {:.0f} MB"))
        for values, minimum, text in (writes, holds):
            found = [(value, name) for (d, name), value in values.items() if d == device and value >= minimum]
            if found:
                value, name = max(found)
                return name, text.format(name, value / _MB)
        return "", ""


def get_device(path: Path) -> int | None:
    return status.st_dev if (status := find_status(path, follow_symlinks=True)) else None
