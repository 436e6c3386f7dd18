"""Start a program from a thread. That blocks for as long as the mount of the program or its directory does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Any


def spawn_process(argv: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a program with no signal blocked. `options`: those of Popen."""
    if sys.version_info[:3] < (3, 11, 5):
        # These versions block all threads until a child of vfork runs its program. With a group they use fork.
        options.setdefault("group", os.getegid())
    # The child inherits blocked signals, and this thread may be older than the daemon's signal handlers.
    blocked = signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        return subprocess.Popen(argv, **options)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
