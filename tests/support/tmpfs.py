"""A small file system of its own, for tests of full disks and of the page cache."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from yrnode.model.units import MB


@contextlib.contextmanager
def mounted(folder: Path, size: str, kind: str = "tmpfs") -> Iterator[Path]:
    """Mounted with `-o size=…`; the test is skipped where that needs rights that we do not have."""
    if os.geteuid() != 0:
        pytest.skip("mounting a small file system needs root")
    argv = ["mount", "-t", kind, "-o", f"size={size}", "yrnode-test", str(folder)]
    done = subprocess.run(argv, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"no mount here: {done.stderr.decode().strip()}")
    try:
        yield folder
    finally:
        # Unmount lazily, because a process of a failed test may still use it.
        subprocess.run(["umount", "-l", folder], check=True)


@contextlib.contextmanager
def tmpfs(size: str) -> Iterator[Path]:
    """Like `mounted`, in a temporary directory."""
    folder = tempfile.mkdtemp(prefix="yrt-", dir="/tmp")
    try:
        with mounted(Path(folder), size) as found:
            yield found
    finally:
        os.rmdir(folder)


def fill(folder: Path) -> Path:
    """Create a file that fills the disk."""
    path = folder / "filler"
    with contextlib.suppress(OSError), path.open("wb", buffering=0) as f:
        while f.write(b"x" * MB):
            pass
    with contextlib.suppress(OSError), path.open("ab", buffering=0) as f:
        while f.write(b"x" * 512):
            pass
    return path
