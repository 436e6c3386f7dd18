"""Check whether the files of the worker's sockets still exist. A cleaner of temporary files may remove them.

Clients receive the shared memory through these sockets. Without them a new client uses TCP, and reports no error.
Only a restart of the worker creates them again, and then also such clients map the shared memory.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from yrnode.model.check_result import CheckResult, fail, ok, untestable
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import Check, CheckSubject

_LISTENING = b"00010000"


class WorkerSocketsCheck(Check):
    _sockets: Sequence[Path] = ()

    async def probe(self, subject: CheckSubject) -> CheckResult:
        try:
            missing = await self.lane.run(self._find_missing, subject.pid or 0)
        except OSError as e:
            return untestable(Message("{}: {}", "{}：{}", e.filename, e.strerror))
        if missing is not None:
            return fail(
                Message(
                    "new clients get no shared memory: the socket {} was removed",
                    "新客户端无法获得共享内存：套接字 {} 已被删除",
                    missing,
                )
            )
        return ok(Message("the files of its {} sockets exist", "{} 个套接字文件均存在", len(self._sockets)))

    def _find_missing(self, pid: int) -> Path | None:
        # The kernel's table is long on a busy host, so it is read again only to confirm a failure.
        if self._sockets and all(path.is_socket() for path in self._sockets):
            return None
        self._sockets = list_listening_sockets(pid)
        return next((path for path in self._sockets if not path.is_socket()), None)


def list_listening_sockets(pid: int) -> list[Path]:
    """Return the paths that the process listens on, even if they were removed before this daemon started."""
    process = Path(f"/proc/{pid}")
    inodes = set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(OSError):
            link = os.readlink(descriptor)
            if link.startswith("socket:") and os.getxattr(descriptor, "system.sockprotoname").startswith(b"UNIX"):
                inodes.add(link.removeprefix("socket:").strip("[]").encode())
    # Columns: Num RefCount Protocol Flags Type St Inode Path.
    table = (line.split(None, 7) for line in (process / "net/unix").read_bytes().split(b"\n"))
    rows = [row for row in table if len(row) > 6 and row[6] in inodes]
    # Any user can forge a row with a line break in the name of a socket. Its inode then occurs twice.
    counts = Counter(row[6] for row in rows)
    names = [name for row in rows if row[3] == _LISTENING and counts[row[6]] == 1 for name in row[7:]]
    return sorted(process / "cwd" / os.fsdecode(name) for name in names if not name.startswith(b"@"))
