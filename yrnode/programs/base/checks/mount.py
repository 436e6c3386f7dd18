"""Find out whether the mount of a directory answers, without waiting for it."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from yrnode.model.check_result import CheckResult
from yrnode.process.paths import parse_mounts, read_text
from yrnode.util.scheduling import compute_delay
from yrnode.util.threads import Lane

PING_PERIOD_S = 0.5
"""An outage must be known before the first process that it blocks counts as hung, which takes 3 s."""
PINGS_PER_CHECK = 10


def ping_mount(path: Path, is_written: bool) -> None:
    """Return when the mount answers, even with an error. Changes nothing."""
    with contextlib.suppress(OSError):
        # Unlike stat, this is not answered from a cache.
        os.statvfs(path)
        if is_written:
            # A frozen file system blocks every change, even that of an attribute that does not exist.
            os.removexattr(path, "user.yrnode-ping")


def find_mount_point(path: Path) -> str:
    """Return the path's mount point. Only /proc is read, so links in the path are not followed."""
    mounts = parse_mounts(read_text("/proc/self/mountinfo"))
    return next((str(p) for p in (path, *path.parents) if str(p) in mounts), "/")


class DirectoryWatcher:
    """A thread that pings the mount of one directory, and sometimes runs `check`, whose last `result` it keeps.

    `called_at`: when the call began that has not returned yet, in monotonic seconds.
    """

    def __init__(self, path: Path, is_written: bool, check: Callable[[], CheckResult]) -> None:
        self.path = self.real_path = path
        self.called_at: float | None = None
        self.result: CheckResult | None = None
        self._is_written = is_written
        self._check = check
        self._closed = False
        self._lane = Lane()
        threading.Thread(target=self._run, name=f"watch {path}", daemon=True).start()

    def _run(self) -> None:
        count = 0
        while not self._closed:
            self.called_at = time.monotonic()
            if count % PINGS_PER_CHECK == 0:
                with contextlib.suppress(OSError):
                    self.real_path = Path(os.path.realpath(self.path))
                # A slow fsync of the check is no outage.
                self._lane.submit(self._update_result)
            ping_mount(self.path, self._is_written)
            self.called_at = None
            count = count + 1
            time.sleep(compute_delay(time.monotonic(), PING_PERIOD_S))

    def _update_result(self) -> None:
        self.result = self._check()

    def close(self) -> None:
        self._closed = True
