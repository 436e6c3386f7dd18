"""Read the CPU time and memory of a process."""

from __future__ import annotations

import time
from pathlib import Path


def cpu_s(pid: int) -> float:
    # The clock that clock_getcpuclockid(3) returns. The ticks of /proc/PID/stat are too coarse for an idle process.
    return time.clock_gettime(~pid << 3 | 2)


def rss_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024
