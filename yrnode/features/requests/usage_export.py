"""The usage of a cluster as lines of JSON, for a backup: an `ExportHeader`, and then each `UsageEntry`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from yrnode.features.requests.usage_database import DatabaseError, open_database
from yrnode.features.requests.usage_entries import UsageEntry, is_intact
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.formats import FORMAT


class ExportHeader(msgspec.Struct):
    format: int
    missing_nodes: dict[str, str] = {}
    """The nodes that were not read, with the reason. Their entries come from copies."""


def encode_export(entries: Iterable[UsageEntry], missing_nodes: Mapping[str, str]) -> Iterator[str]:
    yield msgspec.json.encode(ExportHeader(FORMAT, dict(missing_nodes))).decode()
    for entry in sorted(entries, key=lambda entry: (entry.since, entry.id)):
        yield msgspec.json.encode(entry).decode()


def merge_export(data: bytes, state_dir: Path) -> int:
    """Merge all entries into a node's database, or none. Return how many of them were new or had grown."""
    first_line, _, lines = data.partition(b"\n")
    try:
        number = msgspec.json.decode(first_line, type=ExportHeader).format
        if number > FORMAT:
            raise UsageError(f"the usage has format {number}, and this yrnode reads up to {FORMAT}; upgrade it")
        entries: list[UsageEntry] = msgspec.json.Decoder(UsageEntry).decode_lines(lines)
    except (msgspec.DecodeError, UnicodeError) as e:
        raise UsageError(f"the usage is not a valid export: {e}; nothing was merged") from None
    if not all(map(is_intact, entries)):
        raise UsageError("the usage is not a valid export: the sums of an hour are damaged; nothing was merged")
    try:
        with open_database(state_dir, create=True) as database, database.transaction():
            return database.merge(entries)
    except DatabaseError as e:
        raise CommandFailed(f"the usage was not merged: {e}") from None
