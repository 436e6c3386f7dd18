"""The guard of the tests reports each use of a file system by the thread of the event loop."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.waiting import scale

FORBIDDEN = (
    "open('/etc/passwd')",
    "Path('/etc').exists()",
    "os.statvfs('/')",
    "os.rename(report, report)",
    "os.write(fd, b'')",
    "os.stat('/proc/self/cwd')",
    "import colorsys",
    "subprocess.run('true')",
)
ALLOWED = ("open('/proc/self/stat')", "os.listdir('/sys')", "await asyncio.to_thread(os.stat, '/')")
SCRIPT = """
import asyncio, concurrent.futures.thread, os, subprocess, sys
from pathlib import Path
from tests.support.guarded_daemon import guard_event_loop
async def main(report):
    fd = os.open(report, os.O_WRONLY | os.O_CREAT)
    guard_event_loop(report)
{}
asyncio.run(main(sys.argv[1]))
"""


def test_the_guard_reports_what_is_forbidden(tmp_path: Path) -> None:
    step = "    size = os.lseek(fd, 0, 2); {0}; assert (os.lseek(fd, 0, 2) > size) is {1}, {0!r}\n"
    steps = "".join(step.format(line, line in FORBIDDEN) for line in (*FORBIDDEN, *ALLOWED))
    argv = [sys.executable, "-c", SCRIPT.format(steps), tmp_path / "guard"]
    subprocess.run(argv, cwd=Path(__file__).parents[2], check=True, timeout=scale(60))
