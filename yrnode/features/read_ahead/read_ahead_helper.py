"""Reads a part of a model's weights into the page cache, and prints how much of them is there.

usage: python read_ahead_helper.py JSON, with the arguments of `read_weights`

It is a process of its own, because mmap on a mount that does not answer can block all threads of a process. It
imports nothing from yrnode, so that it starts quickly.
"""

from __future__ import annotations

import contextlib
import ctypes
import fnmatch
import json
import mmap
import os
import re
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

STEP_BYTES = 16 * 1024**2
# For each file. All pages of a large model would take seconds.
SAMPLE_COUNT = 128
SAMPLE_PAGES = 8
_MISTRAL = "consolidated*.safetensors"
_SAFETENSORS = "*.safetensors"
_PATTERNS = {
    "auto": (_MISTRAL, _SAFETENSORS, "*.bin", "*.pt"),
    "hf": (_SAFETENSORS, "*.bin", "*.pt"),
    "safetensors": (_SAFETENSORS,),
    "mistral": (_MISTRAL,),
    "pt": ("*.pt",),
}
"""The weight files of each load format. vLLM uses the first pattern that matches. Other formats read other files, or
bypass the page cache."""
_INDEXES = {_MISTRAL: "consolidated.safetensors.index.json", _SAFETENSORS: "model.safetensors.index.json"}
_TRAINING_FILES = ("training_args", "optimizer", "scheduler", "scaler")
_MAX_INDEX_BYTES = 128 * 1024**2
_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.restype = ctypes.c_long


def list_weight_files(model: Path, load_format: str) -> list[Path]:
    """Return the files that vLLM loads, in its order."""
    if load_format not in _PATTERNS:
        return []
    if model.is_file():
        return [model]
    entries = [file for file in model.iterdir() if file.stem not in _TRAINING_FILES and file.name[0] != "."]
    for pattern in _PATTERNS[load_format]:
        # On Python 3.15, `Path.match` imports a module, and the ranks' user may be unable to read it.
        if files := [file for file in entries if fnmatch.fnmatchcase(file.name, pattern) and file.is_file()]:
            if pattern in _INDEXES and (model / _INDEXES[pattern]).is_file():
                with open(model / _INDEXES[pattern], "rb") as index:
                    names = set(json.loads(index.read(_MAX_INDEX_BYTES))["weight_map"].values())
                files = [file for file in files if file.name in names]
            return sorted(files, key=lambda file: re.sub(r"\d+", lambda number: number[0].zfill(20), file.name))
    return []


def read_resident_share(fd: int, offset: int, length: int) -> float:
    """Return the share of these bytes of the file that is in the page cache."""
    skew = offset % mmap.PAGESIZE
    size = ctypes.c_size_t(length + skew)
    pages = ctypes.create_string_buffer(-(-(length + skew) // mmap.PAGESIZE))
    address = ctypes.c_long(_LIBC.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_long(offset - skew)))
    if address.value == -1 or _LIBC.mincore(address, size, pages) or _LIBC.munmap(address, size):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return 1 - pages.raw.count(0) / len(pages)


def _reports_residency(fd: int, size: int) -> bool:
    """Whether the kernel reports the file's resident pages truthfully.

    If a user may not write a file, the kernel reports every page as resident, even far behind its end.
    """
    return not read_resident_share(fd, size + 1024**3, 1)


def estimate_resident_bytes(fd: int, size: int) -> int:
    length = SAMPLE_PAGES * mmap.PAGESIZE
    offsets = range(0, size, max(length, size // SAMPLE_COUNT))
    shares = [read_resident_share(fd, offset, min(length, size - offset)) for offset in offsets]
    return round(size * sum(shares) / max(1, len(shares)))


def _read_steps(fd: int, size: int, begin: int, end: int) -> Iterator[int]:
    """Yield the length of each step when it is resident. POSIX_FADV_WILLNEED would read only a part of it."""
    is_reported = _reports_residency(fd, size)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_SEQUENTIAL)
    with open(os.devnull, "wb") as null:
        for offset in range(begin, end, STEP_BYTES):
            length = min(STEP_BYTES, end - offset)
            if not is_reported or read_resident_share(fd, offset, length) < 1:
                os.sendfile(null.fileno(), fd, offset, length)
                if not read_resident_share(fd, offset, length):
                    raise OSError(0, "the file system does not keep them in the page cache")
            yield length


@contextlib.contextmanager
def _use_ids(ids: Sequence[int]) -> Iterator[None]:
    own_uid = os.geteuid()
    if ids:
        os.setgroups(ids[1:])
        os.setegid(ids[1])
        os.seteuid(ids[0])
    try:
        yield
    finally:
        if ids:
            os.seteuid(own_uid)


def read_weights(
    path: str, load_format: str, ids: Sequence[int], position: int, limit: int, duration_s: float
) -> tuple[int, int | None, int]:
    """Read from `position` to `limit`, counted in bytes of all files. Return size, resident bytes and next position.

    `ids`: the user and the groups that open the files, if they are not those of this process.
    """
    with _use_ids(ids):
        files = list_weight_files(Path(path), load_format)
    total = 0
    resident = 0
    is_reported = True
    for file in files:
        with _use_ids(ids):
            fd = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        size = os.fstat(fd).st_size
        began_at = time.monotonic()
        if total <= position < total + size and duration_s > 0:
            for length in _read_steps(fd, size, position - total, min(size, limit - total)):
                position += length
                if time.monotonic() - began_at > duration_s:
                    break
            duration_s -= time.monotonic() - began_at
        is_reported &= _reports_residency(fd, size)
        total = total + size
        resident = resident + estimate_resident_bytes(fd, size)
        os.close(fd)
    return total, resident if is_reported else None, position


if __name__ == "__main__":
    try:
        print(json.dumps(read_weights(*json.loads(sys.argv[1]))))
    except OSError as e:
        print(json.dumps(e.strerror))
    except (ValueError, LookupError, TypeError, AttributeError):
        print(json.dumps("their index is invalid"))
