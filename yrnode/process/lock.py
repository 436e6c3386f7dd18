"""Only one yrnode runs a node: it holds a lock on a file in the state directory, which the kernel releases at its
end."""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from pathlib import Path
from typing import BinaryIO

from yrnode.model.errors import UsageError
from yrnode.process.paths import make_passable, open_fd

LOCK_FILE = "yrnode.lock"
LOCK_TIMEOUT_S = 0.2
"""`is_node_locked` holds the lock for an instant."""
_RETRY_PERIOD_S = 0.01


def is_node_locked(state_dir: Path) -> bool:
    """Whether a yrnode runs this node. OSError if the file cannot be opened."""
    try:
        with open_fd(state_dir / LOCK_FILE, os.O_RDONLY) as fd:
            return not try_lock(fd, fcntl.LOCK_SH)
    except FileNotFoundError:
        return False


def try_lock(fd: int, mode: int) -> bool:
    """Lock the file without waiting. Return False if another lock excludes this one."""
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def lock_node(state_dir: Path) -> BinaryIO:
    """Hold the lock until the returned file is closed, or the process ends. UsageError if another yrnode holds it."""
    make_passable(state_dir)
    path = state_dir / LOCK_FILE
    try:
        # Only for this user: whoever can open the file can lock it, and so block the start of yrnode.
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        os.fchmod(fd, 0o600)
    except OSError as e:
        raise UsageError(f"{path} cannot be opened: {e.strerror}; remove it, or use a different state_dir") from None
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while not try_lock(fd, fcntl.LOCK_EX):
        if time.monotonic() >= deadline:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            os.close(fd)
            problem = f"another yrnode (pid {holder}) runs this node from {state_dir}"
            raise UsageError(f"{problem}; stop it, or use a different state_dir")
        time.sleep(_RETRY_PERIOD_S)
    # On a full disk the lock is valid all the same. Only the pid for the message above is missing.
    with contextlib.suppress(OSError):
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return open(fd, "rb", buffering=0)
