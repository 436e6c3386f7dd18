"""Read the environment variables that the daemon of this host has, or will get."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import psutil

from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.agent.agent import find_daemon
from yrnode.model.errors import UsageError
from yrnode.node.container.contract import INIT_PID_VARIABLE
from yrnode.process.lock import LOCK_FILE

SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_OF_ONE_PROCESS = (INIT_PID_VARIABLE, "NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


def find_daemon_process(state_dir: Path, *, may_be_hidden: bool) -> psutil.Process | None:
    """Return the process of the running daemon, or None.

    A daemon of another container or user raises UsageError, unless `may_be_hidden` is set.
    """
    try:
        pid = find_daemon(str(state_dir / LOCK_FILE))
        return psutil.Process(pid) if pid else None
    except (OSError, psutil.Error) as e:
        if may_be_hidden:
            return None
        raise UsageError(str(e)) from None


def read_environment(daemon: psutil.Process | None, is_in_image: bool) -> dict[str, str]:
    """Return the running daemon's variables, or else those that it will get in its container or as a service.

    The variables of the ssh login are not used, because they would hide what a service lacks.
    """
    if daemon is not None:
        return {name: value for name, value in daemon.environ().items() if name not in _OF_ONE_PROCESS}
    if is_in_image:
        return dict(os.environ)
    env = {"PATH": SERVICE_PATH, "HOME": str(Path.home()), "LANG": "C.UTF-8"}
    with contextlib.suppress(OSError):
        text = Path(DEFAULT_FILE).with_name("environment").read_text(errors="replace")
        env |= {name: value for name, _, value in re.findall(r"""(?m)^\s*(\w+)=(["']?)(.*?)\2\s*$""", text)}
    return env
