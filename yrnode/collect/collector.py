"""Read many sources into an archive: in parallel, limited in size and time, with secrets redacted."""

import contextlib
import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from yrnode import __version__
from yrnode.collect.archive import AddFile
from yrnode.process.paths import open_regular
from yrnode.programs.base.preflight.command import run_command
from yrnode.util.threads import call_in_parallel

TIMEOUT_S = 120.0
MAX_PARALLEL_READS = 4
MAX_TOTAL_BYTES = 512 * 1024**2
"""The most bytes of all files together, before they are compressed."""
MANIFEST = "manifest.json"
_MAX_ERROR_LENGTH = 500


class SourceUnavailable(Exception):
    """A source has no content. The message has the reason, in one line."""


Source = Callable[[], bytes]
"""A function that returns the content of one file of the archive, or raises SourceUnavailable or OSError."""
Redact = Callable[[str, str], str]
"""A function that gets the name and the text of a file, and returns the text for the archive."""


@dataclass(frozen=True)
class Entry:
    """The result of a source: its size in the archive, or why it is missing."""

    name: str
    bytes: int = 0
    error: str = ""


def describe_collection(cluster: str, node: str, file: str, file_error: str) -> dict[str, str]:
    """Return the metadata of a node's manifest."""
    at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    origin = {"yrnode": __version__, "node": node, "cluster": cluster, "at": at}
    return {**origin, "cluster_file": file, "cluster_file_error": file_error}


def collect_sources(
    add_file: AddFile, sources: dict[str, Source], redact: Redact, metadata: dict[str, Any], timeout_s: float
) -> list[Entry]:
    """Add all sources and a manifest. What was not read in time is missing, such as files of a dead network share."""
    started_at = time.monotonic()
    reads = {name: partial(_read_source, source, partial(redact, name)) for name, source in sources.items()}
    entries: list[Entry] = []
    total_bytes = 0
    for name, future in call_in_parallel(reads, MAX_PARALLEL_READS, timeout_s):
        data, error = future.result()
        if not error and total_bytes + len(data) > MAX_TOTAL_BYTES:
            error = f"skipped: the archive already has {total_bytes // 1024**2} MB of other files"
        if not error:
            add_file(name, data)
            total_bytes += len(data)
        error = redact(MANIFEST, " ".join(error.split()))[:_MAX_ERROR_LENGTH]
        entries.append(Entry(name, 0 if error else len(data), error))
    missing = sources.keys() - {entry.name for entry in entries}
    entries += [Entry(name, error=f"not read within {timeout_s:g} s") for name in missing]
    entries.sort(key=lambda entry: entry.name)
    duration_s = round(time.monotonic() - started_at, 1)
    manifest = {**metadata, "duration_s": duration_s, "files": [asdict(entry) for entry in entries]}
    add_file(MANIFEST, redact(MANIFEST, json.dumps(manifest, indent=1)).encode())
    return entries


def _read_source(source: Source, redact: Callable[[str], str]) -> tuple[bytes, str]:
    """Return the redacted content, or why there is none. An error in one source does not affect the others."""
    try:
        data = source()
        return redact(data.decode("utf-8", "replace")).encode(), "" if data else "empty"
    except SourceUnavailable as e:
        return b"", str(e)
    except OSError as e:
        return b"", f"{e.filename or 'input/output error'}: {e.strerror or e}"
    except Exception as e:
        return b"", f"{type(e).__name__}: {e}"


def read_tail(paths: Sequence[Path], max_bytes: int) -> bytes:
    """Read the last `max_bytes` of consecutive files, of which the oldest is first."""
    parts: list[bytes] = []
    for path in reversed(paths):
        if max_bytes > 0:
            # A file may be rotated away at any time.
            with contextlib.suppress(FileNotFoundError):
                parts.insert(0, _read_end(path, max_bytes))
                max_bytes -= len(parts[0])
    if not parts:
        raise SourceUnavailable("not found")
    return b"".join(parts)


def read_both_ends(path: Path, max_bytes: int) -> bytes:
    """Read a log, without its middle if it is too long. Its beginning shows the start, and its end the present."""
    if path.is_symlink():
        raise SourceUnavailable(
            "it is a symbolic link, which may lead to another user's file; specify the file itself"
        )
    with open_regular(path) as file:
        size = os.fstat(file.fileno()).st_size
        if size <= max_bytes:
            return file.read(max_bytes)
        # Only whole lines, because a part of a secret would not be redacted.
        beginning = file.read(max_bytes // 2).rpartition(b"\n")[0]
        file.seek(size - max_bytes // 2)
        end = file.read(max_bytes // 2).partition(b"\n")[2]
    return beginning + b"\n--- the middle is left out\n" + end


def _read_end(path: Path, max_bytes: int) -> bytes:
    # In a component's own directory, its user may create a named pipe, or a link to a file that only root can read.
    with open_regular(path) as file:
        size = os.fstat(file.fileno()).st_size
        file.seek(max(0, size - max_bytes))
        data = file.read(max_bytes)
    if size <= max_bytes:
        return data
    # The first line is incomplete. Without the name of a secret, its value would not be redacted.
    return b"--- the beginning is left out\n" + data.partition(b"\n")[2]


def read_command(argv: Sequence[str], timeout_s: float = 10.0, env: Mapping[str, str] | None = None) -> bytes:
    """Run a program and return its output, also if its exit code is not 0."""
    # A program in Python would leave compiled files.
    result = run_command(argv, {**(env or os.environ), "PYTHONDONTWRITEBYTECODE": "1"}, timeout_s)
    if not result.output:
        raise SourceUnavailable(result.error or f"{argv[0]}: no output")
    return result.output.encode()
