"""Why a directory cannot be written. Each error has its own remedy, although all have the reason `disk-full`."""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum

_ABSOLUTE_PATH = re.compile(r"(?<![^ '])/[^ ':;]+")


class WriteError(Enum):
    """Each value is a pattern for the kernel's message, and for that of the check of a directory."""

    READ_ONLY = "read-only file system"
    IO_ERROR = "input/output error|structure needs cleaning|stale file handle"
    PERMISSION = "permission denied|operation not permitted"
    QUOTA = "quota exceeded"
    INODES = "is out of inodes"
    SPACE = "no space left on device|is full: "


def find_write_error(text: str) -> WriteError | None:
    return next((error for error in WriteError if re.search(error.value, text, re.IGNORECASE)), None)


def is_failed_write(failure: str, directories: Collection[str]) -> bool:
    """Whether the text describes a failed write to these directories, and nothing elsewhere.

    A write that names no path is one in the node's own directories. A denial without a path may be about anything.
    """
    error = find_write_error(failure) if directories else None
    paths = _ABSOLUTE_PATH.findall(failure)
    if error is None or (error is WriteError.PERMISSION and not paths):
        return False
    prefixes = tuple(f"{directory.rstrip('/')}/" for directory in directories)
    return all(f"{path}/".startswith(prefixes) for path in paths)
