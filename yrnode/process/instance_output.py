"""Read the last output of one instance from the log of its component."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from yrnode.process.log_rotation import list_rotated_files
from yrnode.process.paths import open_regular

MAX_OUTPUT_BYTES = 128 * 1024
BLOCK_BYTES = 256 * 1024
LATER_BLOCKS = 4
"""How much a later instance may have written when the log of the previous one is searched late."""
HEADER_PREFIX = b"--- yrnode: "
_HEADER = re.compile(HEADER_PREFIX + rb"\S+ instance \S+ generation \d+\n")
"""It may follow the unfinished line of a killed process. A quoted one does not end its line."""
COLOUR = re.compile(r"\x1b\[[\d;]*m")


def format_header(name: str, instance: str, generation: int) -> bytes:
    """Return the line that begins the output of an instance."""
    return HEADER_PREFIX + f"{name} instance {instance} generation {generation}\n".encode()


def read_instance_output(path: Path, instance: str) -> list[str]:
    """Return the last lines that this instance wrote, at most 128 KiB, also from rotated files, without colours.

    Empty if none can be read.
    """
    output = b""
    marker = f" instance {instance} "
    for file in (path, *reversed(list_rotated_files(path))):
        output = read_end(file, MAX_OUTPUT_BYTES - len(output)) + output
        if len(output) >= MAX_OUTPUT_BYTES or marker.encode() in output:
            break
    _, found, lines = output.decode("utf-8", "replace").rpartition(marker)
    return COLOUR.sub("", lines).splitlines()[1 if found else 0 :]


def read_blocks_backwards(path: Path, instance: str) -> Iterator[str]:
    """Return all that this instance wrote, in blocks of whole lines, the last block first."""
    rest = b""
    marker = f" instance {instance} generation ".encode()
    for block in _skip_later_instances(_read_files_backwards(path), marker):
        _, header, lines = (block + rest).rpartition(marker)
        rest, newline, lines = lines.partition(b"\n")
        # The rest of a line is dropped if it is longer than a block.
        rest = (rest + newline)[:BLOCK_BYTES]
        yield lines.decode("utf-8", "replace")
        if header:
            return
    yield rest.decode("utf-8", "replace")


def _skip_later_instances(blocks: Iterator[bytes], marker: bytes) -> Iterator[bytes]:
    """Leave out the output of the instances that have started since, if their headers are in the last blocks."""
    last = list(itertools.islice(blocks, LATER_BLOCKS))
    end = b"".join(reversed(last))
    own_at = end.rfind(marker)
    # In a short log without the instance's header, which a full disk may have lost, the others are earlier ones.
    is_known = own_at >= 0 or len(last) == LATER_BLOCKS
    if is_known and (later := _HEADER.search(end, max(own_at, 0))):
        last = [end[max(0, at - BLOCK_BYTES) : at] for at in range(later.start(), 0, -BLOCK_BYTES)]
    yield from last
    yield from blocks


def _read_files_backwards(path: Path) -> Iterator[bytes]:
    for name in (path, *reversed(list_rotated_files(path))):
        with contextlib.suppress(OSError), open_regular(name) as file:
            for end in range(os.fstat(file.fileno()).st_size, 0, -BLOCK_BYTES):
                yield file.read(end - file.seek(max(0, end - BLOCK_BYTES)))


class OutputReader:
    """Reads each line of a launched instance once."""

    def __init__(self, path: Path, instance: str) -> None:
        self._path = path
        self._marker = f" instance {instance} ".encode()
        self._offset = 0

    def read_new_lines(self) -> str:
        """Return the complete lines since the previous call, at most the last 128 KiB. Empty if none can be read."""
        try:
            with open_regular(self._path) as file:
                size = os.fstat(file.fileno()).st_size
                # A rotation truncates the file.
                begin = file.seek(max(self._offset if self._offset <= size else 0, size - MAX_OUTPUT_BYTES))
                output = file.read(size - begin)
        except OSError:
            return ""
        # A progress bar separates its states with carriage returns.
        output = output[: max(output.rfind(b"\n"), output.rfind(b"\r")) + 1]
        self._offset = begin + len(output)
        _, header, lines = output.rpartition(self._marker)
        return (lines.partition(b"\n")[2] if header else lines).decode("utf-8", "replace")


def read_end(path: Path, max_bytes: int) -> bytes:
    """Return the last bytes of a file, none if it cannot be read."""
    try:
        with open(path, "rb") as f:
            f.seek(max(0, os.fstat(f.fileno()).st_size - max_bytes))
            return f.read(max_bytes)
    except OSError:
        return b""
