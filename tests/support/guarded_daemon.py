"""The real yrnode, which reports each use of a file system by the thread of its event loop.

`python guarded_daemon.py REPORT YRNODE ARGUMENT...` appends one line for each to the file REPORT. The guard is active
from the first reconcile until the event loop ends. /proc and /sys are allowed.
"""

from __future__ import annotations

import sys

if __name__ == "__main__":
    # modules of this directory have the names of other packages
    del sys.path[0]

import asyncio
import grp
import os
import pwd
import re
import ssl
import stat
import traceback
from collections.abc import Callable
from typing import Any

_PATH_EVENT = re.compile(
    r"open|subprocess\.Popen|import|wrapped .*|shutil\..*|ctypes\.dlopen|"
    r"os\.(ch(dir|mod|own)|(sym)?link|(list|scan|mk|rm)dir|remove|rename|truncate|utime|\w+xattr|posix_spawn|system)"
)
_WITHOUT_EVENT = {
    os: ("stat", "lstat", "fstat", "statvfs", "access", "readlink", "read", "write", "fsync", "fdatasync", "mkfifo"),
    pwd: ("getpwnam", "getpwuid"),
    grp: ("getgrnam", "getgrgid"),
    ssl.SSLContext: ("load_verify_locations", "load_cert_chain"),
}
_KERNEL_PATH = re.compile(r"/(proc|sys)(/|$)")
_LINK_TO_A_FILE = re.compile(r"/proc/\w+/(cwd|exe|root|fd/\d+|map_files/.+)(/|$)")
_readlink, _write, _fstat = os.readlink, os.write, os.fstat


def _find_path(event: str, args: tuple[Any, ...]) -> str:
    """What the call uses, or an empty string if it is allowed."""
    if event in ("socket.bind", "socket.connect"):
        return args[1] if isinstance(args[1], str) and not args[1].startswith("\0") else ""
    if not _PATH_EVENT.fullmatch(event):
        return ""
    path = args[0]
    if isinstance(path, int) and not event.startswith("wrapped get"):
        if not stat.S_ISREG(_fstat(path).st_mode):
            return ""
        path = _readlink(f"/proc/self/fd/{path}")
    path = os.fsdecode(path) if isinstance(path, bytes | os.PathLike) else str(path)
    follows_link = _LINK_TO_A_FILE.match(path) and event not in ("wrapped readlink", "wrapped lstat")
    return "" if _KERNEL_PATH.match(path) and not follows_link else path


def guard_event_loop(report: str) -> None:
    fd, loop = os.open(report, os.O_WRONLY | os.O_APPEND | os.O_CREAT), asyncio.get_running_loop()

    def audit(event: str, args: tuple[Any, ...]) -> None:
        if asyncio._get_running_loop() is loop and (path := _find_path(event, args)):
            frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(sys._getframe())]
            calls = [f"{os.path.basename(file)}:{line}" for file, line in frames if "/yrnode/" in file]
            _write(fd, f"{event} {path!r}: {' < '.join(calls[:3])}\n".encode())

    def wrap(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            audit(f"wrapped {name}", (*args, *options.values()))
            return function(*args, **options)

        return call

    sys.addaudithook(audit)
    for owner, names in _WITHOUT_EVENT.items():
        for name in names:
            setattr(owner, name, wrap(name, getattr(owner, name)))


def build_prefix(report: object) -> list[str]:
    """For `RunningNode.start`."""
    return [sys.executable, __file__, str(report)]


if __name__ == "__main__":
    from yrnode.cli.main import main
    from yrnode.node.daemon.supervisor import Supervisor

    _report, _run = sys.argv[1], Supervisor.run

    async def _run_guarded(self: Supervisor) -> None:
        guard_event_loop(_report)
        await _run(self)

    Supervisor.run = _run_guarded  # type: ignore[method-assign]
    del sys.argv[:2]
    sys.exit(main())
