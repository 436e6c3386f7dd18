"""Take over the usage that a relay of 0.7.0 has written only to the access log. It may still be writing.

Each file of the log is a source of entries, and is named by its first line. So reading it again doubles nothing.
"""

# Delete in 0.9.0, with `RequestRecord.in_ledger`: by then, every node has taken over its log.

from __future__ import annotations

import hashlib
import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from yrnode.features.requests.log_search import RequestQuery, find_requests, name_key
from yrnode.features.requests.log_usage import Rows, add_counts, count_request, list_rows
from yrnode.features.requests.usage_database import TakenFile, UsageDatabase
from yrnode.features.requests.usage_entries import HOUR_S, UsageEntry, create_entry, create_gap, floor_hour
from yrnode.process import access_log_reader as reader
from yrnode.relay.protocol.latencies import name_model

_IN_LEDGER = b'"in_ledger":true'


@dataclass
class LogTakeover:
    """One reading of the lines that a database does not have yet. `taken`: the files as that database has them."""

    node: str
    models: Sequence[str]
    taken: Mapping[str, TakenFile]
    files: dict[str, TakenFile] = field(default_factory=dict)
    """The files after the reading."""
    _added: dict[tuple[str, int], Rows] = field(default_factory=lambda: defaultdict(dict))
    _gaps: list[UsageEntry] = field(default_factory=list)

    def read(self, directory: Path, since: float = 0.0, until: float = math.inf) -> None:
        """Read the whole hours of a period. Only without one may the result be stored. Raises OSError."""
        end = until if math.isinf(until) else math.nextafter(floor_hour(until) + HOUR_S, 0)
        query = RequestQuery(0, since=floor_hour(since), until=end)
        with reader.open_log(directory) as files:
            for file in filter(None, reversed(files)):
                file.seek(0)
                first_line = file.readline(reader.MAX_LINE_BYTES)
                if not first_line.endswith(b"\n") and len(first_line) < reader.MAX_LINE_BYTES:
                    continue
                name = f"log-{hashlib.sha256(first_line).hexdigest()[:32]}"
                is_unknown_beginning = not self.files and name not in self.taken and _IN_LEDGER not in first_line
                if is_unknown_beginning and (beginning := reader.find_beginning(directory, files)):
                    self._add_gap(f"{name}/rotated", self._find_last_reading(), beginning, "rotated")
                self._read_file(name, file, query)

    def list_entries(self, database: UsageDatabase | None) -> list[UsageEntry]:
        """Return the entries that have grown, and the gaps. Call it in a transaction of the database."""
        taken = database.list_taken_files() if database else {}
        entries = list(self._gaps)
        for (name, hour), rows in self._added.items():
            if name in self.taken and taken.get(name) != self.taken[name]:
                # The daemon has stored these lines meanwhile.
                continue
            earlier = database.find_entry(f"{name}/{hour}") if database and name in self.taken else None
            total = list_rows([earlier.rows] if earlier else [])
            for labels, counts in rows.items():
                add_counts(total, labels, counts)
            entries.append(create_entry(name, self.node, hour, total))
        return entries

    def _read_file(self, name: str, file: BinaryIO, query: RequestQuery) -> None:
        known = self.taken.get(name, TakenFile(name, 0, 0.0))
        size = known.size
        damage = reader.DamageFinder()
        has_old_requests = False
        for block in reader.read_blocks([file], query.since, known.size):
            size += len(block)
            if block.count(_IN_LEDGER) >= block.count(b"\n") and not reader.is_torn(block):
                damage.add_block(block, may_be_damaged=False)
                continue
            lines = reader.select_lines(reader.separate_records(block) if reader.is_torn(block) else block)
            old = b"".join(line for line in lines if line.strip() and _IN_LEDGER not in line)
            for missed in reader.list_missed(old):
                self._add_gap(f"{name}/{missed.since}", missed.since, missed.until, "unlogged", missed.requests)
            for request in find_requests(old, b"", query, damage):
                has_old_requests = True
                if counts := count_request(request):
                    labels = name_key(request), name_model(request.model, [self.models])
                    add_counts(self._added[name, floor_hour(request.time)], labels, counts)
        for since, until in damage.list_periods() if has_old_requests else ():
            self._add_gap(f"{name}/torn/{since}", since or known.read_at, until, "torn")
        self.files[name] = known if size == known.size else TakenFile(name, size, time.time())

    def _find_last_reading(self) -> float:
        return max((file.read_at for file in self.taken.values()), default=0.0)

    def _add_gap(self, name: str, since: float, until: float, cause: str, requests: int = 0) -> None:
        self._gaps.append(create_gap(name, self.node, since, until, cause, requests))
