"""Read new lines of a log, also while it is rotated. Rotation copies the file to NAME.1 and then truncates it."""

import contextlib
import mmap
import os
from collections.abc import Sequence
from io import FileIO
from pathlib import Path

from yrnode.process.log_rotation import list_rotated_files
from yrnode.process.paths import find_status

_BLOCK_BYTES = 64 * 1024
_CONTEXT_BYTES = 4096
"""How many of the last read bytes are kept, to find the same position in a rotated copy."""
_END_BYTES = 1024
_MAX_RETRIES = 1000
"""How often one read starts again because of a rotation.

If the copy stays missing, the data is accepted without it.
"""


class LogFollower:
    """Reads what is appended to the file at `path` after its present size, `end`. Raises OSError if it cannot."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # Before the end of the file is read: otherwise a rotation in between would be missed.
        self._newest_copy = _get_inode(_get_newest_copy(path))
        self._file = FileIO(path)
        self.end = os.fstat(self._file.fileno()).st_size
        context_bytes = min(_CONTEXT_BYTES, self.end)
        self._context = os.pread(self._file.fileno(), context_bytes, self.end - context_bytes)
        self._file.seek(self.end)
        # The files to read next, and whether an incomplete line continues in them.
        self._next: list[tuple[FileIO, bool]] = []
        self._incomplete_line = b""
        self._was_truncated = False

    def read_lines(self) -> list[bytes]:
        """Return some new complete lines without their line breaks, or none if there are no more now."""
        for attempt in range(_MAX_RETRIES):
            data = os.pread(self._file.fileno(), _BLOCK_BYTES, self._file.tell())
            # Checked after the read: if there is no new copy yet, the data was read before the truncation.
            if not self._next and self._detect_rotation() and attempt < _MAX_RETRIES - 1:
                continue
            if data:
                self._file.seek(len(data), os.SEEK_CUR)
                self._context = (self._context + data)[-_CONTEXT_BYTES:]
                *lines, self._incomplete_line = (self._incomplete_line + data).split(b"\n")
                if lines:
                    return lines
            elif self._next:
                self._file.close()
                self._open_next()
            else:
                break
        return []

    def switch_files(self, files: Sequence[Path]) -> None:
        """Continue with those `files` that follow the present one, or with the last if it is not among them."""
        present = os.fstat(self._file.fileno())
        opened = [(path, file) for path in files if (file := _open_file(path)) is not None]
        same = [i for i, (_, file) in enumerate(opened) if os.path.samestat(os.fstat(file.fileno()), present)]
        first = same[-1] + 1 if same else max(0, len(opened) - 1)
        for _, file in opened[:first]:
            file.close()
        for path, file in opened[first:]:
            self._next.append((file, False))
            self._path = path
            self._newest_copy = _get_inode(_get_newest_copy(path))

    def _detect_rotation(self) -> bool:
        """Return True if the data that was just read must be discarded and read again: the file was truncated, or
        copies are being renamed. After a truncation, the new copies are read first."""
        position = self._file.tell()
        present = os.fstat(self._file.fileno())
        newest = _get_inode(_get_newest_copy(self._path))
        if newest is None and list_rotated_files(self._path):
            return True
        if newest in (None, self._newest_copy, present.st_ino):
            # Truncated without a copy. If the disk was full, the copy may follow a moment later.
            was_truncated = self._was_truncated
            self._was_truncated = present.st_size < position and not was_truncated
            if was_truncated:
                self._restart_file([], line_continues=False)
            return was_truncated
        copies = self._open_new_copies()
        # If the newest copy is the same before and after, none was renamed meanwhile.
        first = os.fstat(copies[-1].fileno()).st_ino if copies else None
        is_complete = first == newest == _get_inode(_get_newest_copy(self._path))
        # The file was truncated after each older copy. After the newest one, this may not have happened yet.
        if is_complete and not self._is_truncated_after(copies[-1], position if len(copies) == 1 else 0):
            copies.pop().close()
        if is_complete and copies:
            self._newest_copy = os.fstat(copies[-1].fileno()).st_ino
            self._was_truncated = False
            self._seek_unread(copies[0], position)
            self._restart_file(copies, line_continues=True)
            return True
        for file in copies:
            file.close()
        return not is_complete

    def _open_new_copies(self) -> list[FileIO]:
        """Open the rotated copies that are newer than the last known one, oldest first, and each only once."""
        copies: dict[int, FileIO] = {}
        for path in reversed(list_rotated_files(self._path)):
            file = _open_file(path)
            if file is not None and copies.setdefault(os.fstat(file.fileno()).st_ino, file) is not file:
                file.close()
            if self._newest_copy in copies:
                copies.pop(self._newest_copy).close()
                break
        return [*copies.values()][::-1]

    def _is_truncated_after(self, copy: FileIO, position: int) -> bool:
        """Whether the file was truncated after this copy was made. Until then it is unchanged, or longer."""
        size = os.fstat(self._file.fileno()).st_size
        if size < max(position, os.fstat(copy.fileno()).st_size):
            return True
        if position >= _CONTEXT_BYTES:
            return not self._has_context(self._file, position)
        beginning = os.pread(copy.fileno(), _CONTEXT_BYTES, 0)
        return os.pread(self._file.fileno(), len(beginning), 0) != beginning

    def _restart_file(self, copies: Sequence[FileIO], line_continues: bool) -> None:
        """Read the copies, then the file from its beginning."""
        self._file.seek(0)
        self._next = [(file, line_continues) for file in (*copies, self._file)]
        self._open_next()

    def _open_next(self) -> None:
        (self._file, line_continues), *self._next = self._next
        self._context = b""
        if self._incomplete_line and not line_continues:
            self._incomplete_line += b"\n"

    def _has_context(self, file: FileIO, position: int) -> bool:
        """Whether the file has the same bytes before the position as when it was read."""
        return os.pread(file.fileno(), len(self._context), position - len(self._context)) == self._context

    def _seek_unread(self, copy: FileIO, position: int) -> None:
        """Go to the first unread byte of a copy, which may lack the file's beginning, or end within what was read."""
        if self._has_context(copy, position):
            copy.seek(position)
            return
        # An empty file cannot be mapped.
        with contextlib.suppress(ValueError), mmap.mmap(copy.fileno(), 0, access=mmap.ACCESS_READ) as content:
            found = content.rfind(self._context)
            if found >= 0:
                copy.seek(found + len(self._context))
            elif content[-_END_BYTES:] in self._context:
                copy.seek(0, os.SEEK_END)


def _get_newest_copy(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")


def _get_inode(path: Path) -> int | None:
    return status.st_ino if (status := find_status(path, follow_symlinks=True)) else None


def _open_file(path: Path) -> FileIO | None:
    try:
        return FileIO(path)
    except FileNotFoundError:
        return None
