"""Give a rank its own directory for compiled files, because the usual one may be damaged and others may use it.

    vllm-0.32.0_torch-2.13.0/rank-serve-0-5f0c1e2a/tried -> files-k2x9     for one start
                                                   kept  -> files-7hq1     the last one with which the group served

Compiled files contain their own paths, so only the links are renamed. Callers act with the rights of the rank's user.
"""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

_PREFIX = "files-"


class OwnDirectories:
    """The directories of one rank, which exist only after it has had to compile again."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._tried = top / "tried"
        self._kept = top / "kept"

    def find_present(self) -> Path | None:
        return next(iter(self._list_linked()), None)

    def list_unused(self) -> set[Path]:
        return set(self._top.glob(f"{_PREFIX}*")).difference(self._list_linked())

    def begin_start(self, recompile: bool) -> None:
        """Give up the directory of a try that has failed. `recompile`: begin another try."""
        self._tried.unlink(missing_ok=True)
        if recompile:
            self._top.mkdir(exist_ok=True)
            self._tried.symlink_to(Path(tempfile.mkdtemp(prefix=_PREFIX, dir=self._top)).name)

    def keep_tried(self) -> Path | None:
        """Return the directory if a try was in progress."""
        with contextlib.suppress(FileNotFoundError):
            self._tried.replace(self._kept)
            return self.find_present()
        return None

    def _list_linked(self) -> list[Path]:
        links = (link for link in (self._tried, self._kept) if link.is_symlink() and link.exists())
        return [self._top / link.readlink().name for link in links]
