"""Read from /proc how much a process has read, and which files it uses."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass, replace
from pathlib import Path

from yrnode.process.process_table import read_proc_file

SMALL_READ_BYTES = 4096
"""A process that polls a pipe or a file of /proc gets at most this much in a call."""


@dataclass(frozen=True)
class ReadCounters:
    """The totals of one process.

    `copied_bytes`: by `calls` calls of `read`. `fetched_bytes`: from a disk or a file server, also during a call that
    has not returned. `mapped_bytes`: the most that it has had of mapped files in its memory.
    """

    copied_bytes: int = 0
    calls: int = 0
    fetched_bytes: int = 0
    mapped_bytes: int = 0

    def count_bytes_since(self, earlier: ReadCounters) -> int:
        """Estimate the bytes that it has read from files. The same bytes may be in several of the counters."""
        copied = self.copied_bytes - earlier.copied_bytes
        is_polling = copied <= SMALL_READ_BYTES * (self.calls - earlier.calls)
        fetched = self.fetched_bytes - earlier.fetched_bytes
        return max(0 if is_polling else copied, fetched, self.mapped_bytes - earlier.mapped_bytes)


def read_counters(pid: int, earlier: ReadCounters | None) -> ReadCounters:
    """Return the present totals. One that the kernel does not show keeps its earlier value."""
    counters = earlier or ReadCounters()
    with contextlib.suppress(OSError, KeyError):
        words = read_proc_file(f"/proc/{pid}/io").split()
        io = dict(zip(words[::2], map(int, words[1::2]), strict=True))
        counters = ReadCounters(io[b"rchar:"], io[b"syscr:"], io[b"read_bytes:"], counters.mapped_bytes)
    with contextlib.suppress(OSError):
        shared_pages = int(read_proc_file(f"/proc/{pid}/statm").split()[2])
        mapped_bytes = max(counters.mapped_bytes, shared_pages * os.sysconf("SC_PAGE_SIZE"))
        counters = replace(counters, mapped_bytes=mapped_bytes)
    return counters


def list_used_files(pid: int) -> set[Path]:
    """Return the files that a process has open or mapped, as far as the kernel shows them."""
    names = set[bytes]()
    with contextlib.suppress(OSError):
        names.update(line[line.find(b" /") + 1 :] for line in read_proc_file(f"/proc/{pid}/maps").splitlines())
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                names.add(os.readlink(f"/proc/{pid}/fd/{descriptor}".encode()))
    return {Path(os.fsdecode(name)) for name in names if name.startswith(b"/")}
