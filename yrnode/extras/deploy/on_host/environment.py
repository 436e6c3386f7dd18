"""The variables that the daemon of this host has, or will get."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import psutil

from yrnode.config.paths import DEFAULT_FILE
from yrnode.node.container.contract import INIT_PID_VARIABLE

SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_OF_ONE_PROCESS = (INIT_PID_VARIABLE, "NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


def read_environment(daemon: psutil.Process | None, is_in_image: bool) -> dict[str, str]:
    """Those of a login would hide what a service lacks."""
    if daemon is not None:
        return {name: value for name, value in daemon.environ().items() if name not in _OF_ONE_PROCESS}
    if is_in_image:
        return dict(os.environ)
    env = {"PATH": SERVICE_PATH, "HOME": str(Path.home()), "LANG": "C.UTF-8"}
    with contextlib.suppress(OSError):
        text = Path(DEFAULT_FILE).with_name("environment").read_text(errors="replace")
        env |= {name: value for name, _, value in re.findall(r"""(?m)^\s*(\w+)=(["']?)(.*?)\2\s*$""", text)}
    return env
