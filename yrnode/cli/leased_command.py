"""Run a command of yrnode until the lease ends. Arguments: the path that the agent has locked, and the command.

The agent of `deploy` cannot signal a command in a container, because `docker exec` passes no signal on.
"""

from __future__ import annotations

import fcntl
import os
import sys
import threading

from yrnode.cli.main import main
from yrnode.model.errors import EXIT_INTERRUPTED


def _run_command(lease_path: str, *argv: str) -> int:
    try:
        lease = os.open(lease_path, os.O_RDONLY)
    except FileNotFoundError:
        sys.exit("the lease of yrnode deploy expired")
    threading.Thread(target=_exit_after_lease, args=[lease], daemon=True).start()
    return main(argv)


def _exit_after_lease(lease: int) -> None:
    fcntl.flock(lease, fcntl.LOCK_SH)
    os._exit(EXIT_INTERRUPTED)


if __name__ == "__main__":
    sys.exit(_run_command(*sys.argv[1:]))
