"""Find out whether systemd stops or restarts yrnode: it sends SIGTERM in both cases.

systemd's list of jobs shows the difference. If there is no job, the signal was sent by hand.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from yrnode.process.paths import read_text

STOP_JOB = "stop"
CGROUP_FILE = Path("/proc/self/cgroup")
TIMEOUT_S = 5.0
"""Usually systemd answers in 10 to 20 ms, but not while it reloads its units."""


@dataclass(frozen=True)
class SystemdUnit:
    """The service whose main process this is."""

    name: str
    user_manager: bool = False
    """It belongs to a user's own systemd."""


def find_own_unit(environ: Mapping[str, str] = os.environ) -> SystemdUnit | None:
    """Return the unit of this process. None if systemd did not start this very process.

    A shell inside a service inherits INVOCATION_ID and the control group, but systemd does not restart what runs in
    it. Therefore SYSTEMD_EXEC_PID has to be this process. systemd before version 248 does not set it: there the
    parent has to be PID 1.
    """
    if not environ.get("INVOCATION_ID"):
        return None
    main_pid = environ.get("SYSTEMD_EXEC_PID")
    if os.getppid() != 1 if main_pid is None else main_pid != str(os.getpid()):
        return None
    return parse_unit_name(read_text(CGROUP_FILE))


def parse_unit_name(cgroup: str) -> SystemdUnit | None:
    """Return the service in the text of /proc/PID/cgroup, in the unified hierarchy or in systemd's own."""
    for hierarchy in ("0::", ":name=systemd:"):
        for line in cgroup.splitlines():
            path = line.partition(hierarchy)[2]
            # The last one: a user's services are below user@UID.service.
            services = [part for part in path.split("/") if part.endswith(".service")]
            if services and not services[-1].startswith("user@"):
                return SystemdUnit(services[-1], any(service.startswith("user@") for service in services))
    return None


def parse_job_type(listing: str, unit: str) -> str | None:
    """Return the type of the unit's job in the output of `systemctl list-jobs`.

    Each line has job, unit, type and state.
    """
    for line in listing.splitlines():
        words = line.split()
        if len(words) >= 4 and words[0].isdecimal() and words[1] == unit:
            return words[2]
    return None


def get_unit_job(unit: SystemdUnit, timeout_s: float = TIMEOUT_S) -> str | None:
    """Return the type of the unit's job, such as stop, restart or start.

    None if there is no job, or no answer in time. Blocks for up to `timeout_s`. Never raises.
    """
    manager = ["--user"] if unit.user_manager else []
    argv = ["systemctl", *manager, "list-jobs", "--no-legend", "--plain", "--full"]
    try:
        child = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        output, _ = child.communicate(timeout=timeout_s)
    except OSError:
        return None
    except subprocess.TimeoutExpired:
        # subprocess.run would wait until it has ended, which may take forever.
        child.kill()
        return None
    return parse_job_type(output.decode("utf-8", "replace"), unit.name)
