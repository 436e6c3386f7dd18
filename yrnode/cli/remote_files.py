"""The files of other nodes for `yrnode collect --all`. Each node collects and redacts its own."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import PurePosixPath

from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.collect.archive import AddFile
from yrnode.collect.collector import MANIFEST, MAX_TOTAL_BYTES, Entry
from yrnode.util.threads import call_in_parallel

MAX_PARALLEL_NODES = 8
MAX_NODE_BYTES = MAX_TOTAL_BYTES + 16 * 1024**2
"""The most bytes that are accepted from one node, including its manifest."""

Collector = Callable[[AddFile], list[Entry]]
"""A function that adds the files of one node to the archive, and returns their entries."""


def print_file(name: str, data: bytes) -> None:
    """Print a file as a line of JSON, which `collect --stream` does instead of adding it to an archive."""
    print(json.dumps({"name": name, "text": data.decode()}), flush=True)


def fetch_files(client: PeerClient, node: str, max_log_bytes: int, add_file: AddFile) -> list[Entry]:
    """Add another node's files to the archive. After a PeerError, the files that have arrived stay in it."""
    return add_received_files(node, client.stream(node, "/collect", log_bytes=max_log_bytes), add_file)


def add_received_files(node: str, files: Iterable[Mapping[str, str]], add_file: AddFile) -> list[Entry]:
    """Add a node's files, each a `name` and a `text`, to the archive. Return the entries of their manifest.

    Raises PeerError if they are invalid or incomplete.
    """
    total_bytes = 0
    entries = None
    try:
        for file in files:
            path = PurePosixPath(file["name"])
            data = file["text"].encode()
            total_bytes += len(data)
            if path.is_absolute() or ".." in path.parts or total_bytes > MAX_NODE_BYTES:
                raise PeerError(node, f"its file {ascii(str(path))[:80]} is outside its directory, or too large")
            add_file(str(path), data)
            if str(path) == MANIFEST:
                entries = [Entry(e["name"], e["bytes"], e["error"]) for e in json.loads(data)["files"]]
    except (KeyError, TypeError, AttributeError, ValueError) as e:
        raise PeerError(node, f"its response is invalid: {e!r}") from None
    if entries is None:
        raise PeerError(node, "its collection stopped before it was complete; run yrnode collect there")
    return entries


def collect_nodes(collectors: Mapping[str, Collector], add_file: AddFile) -> tuple[list[Entry], dict[str, str]]:
    """Add the files of each node to a directory with its name. Return the entries, and why nodes are missing."""
    archive_lock = threading.Lock()

    def add_node_file(node: str, name: str, data: bytes) -> None:
        with archive_lock:
            add_file(f"{node}/{name}", data)

    calls = {node: partial(collect, partial(add_node_file, node)) for node, collect in collectors.items()}
    entries = []
    gaps = {}
    for node, future in call_in_parallel(calls, MAX_PARALLEL_NODES):
        try:
            entries += [Entry(f"{node}/{entry.name}", entry.bytes, entry.error) for entry in future.result()]
        except PeerError as e:
            gaps[node] = e.reason
    return sorted(entries, key=lambda entry: entry.name), dict(sorted(gaps.items()))
