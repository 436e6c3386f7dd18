"""Small JSON files that are never half written, also after a power cut."""

from __future__ import annotations

import contextlib
import errno
import json
import os
from pathlib import Path
from typing import Any

from yrnode.model.json_text import parse_json
from yrnode.process.paths import rename_aside
from yrnode.util.synced_files import replace_file

MAX_FILE_BYTES = 16 * 1024 * 1024
"""Enough for a request for each rank of a large cluster, with the longest texts."""


class UnreadableFile(Exception):
    """The file exists, but cannot be read or is damaged. The message is one line."""


def write_json(path: Path, value: Any) -> None:
    """Replace the file as a whole. If that fails, OSError is raised and the previous file is unchanged.

    Only yrnode's own user can read it: records contain tokens.
    """
    content = encode_json(value)
    if len(content) > MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), str(path))
    replace_file(path, content)


def encode_json(value: Any) -> bytes:
    # json.dump is much slower. Paths may contain bytes that are not UTF-8.
    return json.dumps(value, ensure_ascii=False).encode("utf-8", "surrogatepass") + b"\n"


def read_json(path: Path, *, is_limited: bool = True) -> dict[str, Any] | None:
    """Return the object in a file, or None if there is no file. Raises UnreadableFile for everything else."""
    try:
        with open(path, "rb") as f:
            content = f.read(MAX_FILE_BYTES + 1 if is_limited else -1)
    except FileNotFoundError:
        return None
    except OSError as e:
        raise UnreadableFile(f"{path}: {e.strerror}") from None
    if is_limited and len(content) > MAX_FILE_BYTES:
        raise UnreadableFile(f"{path}: larger than {MAX_FILE_BYTES // 1024**2} MiB")
    if not content:
        raise UnreadableFile(f"{path}: the file is empty")
    try:
        value = parse_json(content)
    except ValueError:
        raise UnreadableFile(f"{path}: invalid JSON ({len(content)} bytes)") from None
    if not isinstance(value, dict):
        raise UnreadableFile(f"{path}: not a JSON object")
    return value


def rename_unreadable(path: Path) -> Path | None:
    """Keep a damaged file under another name, which is returned. None if that fails too."""
    with contextlib.suppress(OSError):
        return rename_aside(path, "unreadable")
    return None
