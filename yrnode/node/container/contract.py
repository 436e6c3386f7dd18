"""What the first process of a container and the daemon below it have agreed on. They may be of different versions."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping

INIT_PID_VARIABLE = "YRNODE_INIT_PID"
"""The pid of the init process. A process whose parent has this pid is the daemon, and does not become an init
itself."""
EXIT_DETACHED = 75
"""The daemon's exit code after SIGUSR1 or an internal error (EX_TEMPFAIL of sysexits.h): its components keep running,
and another daemon has to adopt them."""
BLOCKED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD, signal.SIGALRM)
"""Blocked in the init process, which waits for them, and therefore at first in the daemon too. So a signal that
arrives before the daemon can handle it is kept, and does not kill the daemon."""


def is_child_of_init(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether the parent of this process is yrnode's own init process."""
    return environ.get(INIT_PID_VARIABLE) == str(os.getppid())


def unblock_signals(*signals: signal.Signals) -> None:
    """Unblock signals once this process can handle them."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)
