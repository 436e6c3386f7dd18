"""The format mark of `state_dir`, and the refusal of data that a later yrnode has written."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from yrnode.model.errors import UsageError
from yrnode.model.formats import FORMAT, FORMAT_KEY
from yrnode.model.json_text import parse_object
from yrnode.process import json_file
from yrnode.telemetry.event_file import EVENTS_FILE, get_rotated_path

MARK_FILE = "format.json"
_OTHER_FORMAT = re.compile(rb'"%s"\s*:\s*(?!%d\b)\d' % (FORMAT_KEY.encode(), FORMAT))


def read_mark(state_dir: Path) -> int:
    """Return 0 if there is no mark, or a damaged one. The content of the directory then shows its format."""
    try:
        return _get_format(json_file.read_json(state_dir / MARK_FILE))
    except json_file.UnreadableFile:
        return 0


def write_mark(state_dir: Path) -> None:
    """Write the present format into the mark. Raises OSError."""
    json_file.write_json(state_dir / MARK_FILE, {FORMAT_KEY: FORMAT})


def reject_later_format(state_dir: Path) -> None:
    """Raise UsageError if `state_dir` or its event log has a higher format. Nothing is changed."""
    events = state_dir / EVENTS_FILE
    formats = {state_dir: read_mark(state_dir)}
    formats |= {path: _find_highest_format(path) for path in (events, get_rotated_path(events))}
    for path, number in formats.items():
        if number > FORMAT:
            raise UsageError(
                f"{path} has format {number}, and this yrnode reads formats up to {FORMAT}; nothing was changed; "
                "install the newer yrnode that wrote it"
            )


def read_file(path: Path) -> bytes:
    """Return the content of a regular file, or nothing if it cannot be read. A pipe might never end."""
    with contextlib.suppress(OSError):
        return path.read_bytes() if path.is_file() else b""
    return b""


def _find_highest_format(events: Path) -> int:
    # Parsing every line would delay each start.
    lines = filter(_OTHER_FORMAT.search, read_file(events).split(b"\n"))
    return max((_get_format(parse_object(line)) for line in lines), default=0)


def _get_format(data: dict[str, object] | None) -> int:
    number = (data or {}).get(FORMAT_KEY)
    return number if isinstance(number, int) else 0
