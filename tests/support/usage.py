"""Write the ledgers and the access log of a relay that does not run, and read the usage of a node."""

import itertools
from pathlib import Path
from types import SimpleNamespace

import msgspec

from yrnode.features.requests.log_usage import count_request, list_rows
from yrnode.features.requests.usage_database import open_database
from yrnode.relay.protocol import access_log
from yrnode.relay.protocol.journal import LedgerState
from yrnode.relay.protocol.ledger import locate_ledger, write_checkpoint
from yrnode.relay.protocol.request_record import COMPLETED, AttemptRecord, RequestRecord

HOUR = 3600
MARCH = 1772323200
"""2026-03-01 00:00 in UTC."""
_SERIALS = itertools.count()


def create_request(at, key="team-a", model="m", tokens=1, **fields):
    """Its prompt has ten times its completion's `tokens`."""
    counts = {"prompt_tokens": 10 * tokens, "cached_tokens": 0, "completion_tokens": tokens}
    fields = {"outcome": COMPLETED, "attempts": [AttemptRecord()], "in_ledger": True, **counts, **fields}
    address = fields.pop("address", "10.0.0.1")
    call = {"method": "POST", "api": "/v1/completions", "model": model}
    return RequestRecord(f"r{next(_SERIALS)}", float(at), address, key_name=key, **call, **fields)


class StoppedRelay:
    """The files of one node below a directory, with the layout of `PeerApis`."""

    def __init__(self, where: Path):
        self.directories = SimpleNamespace(state_dir=where, run_dir=where / "run", log_dir=where / "log")
        self.state_dir = where
        self.log = where / "log" / access_log.DIRECTORY

    def serve(self, *requests, gaps=()):
        self.write_ledger(*requests, gaps=gaps)
        self.write_log(*requests)

    def write_ledger(self, *requests, gaps=()):
        state = LedgerState("relay", 0.0, gaps=list(gaps), is_closed=True)
        for request in requests:
            state.add_counts(request.time, request.key_name, request.model, count_request(request))
        files = locate_ledger(self.directories.run_dir, self.state_dir, f"{0:032x}-0-0-{next(_SERIALS)}")
        write_checkpoint(files, msgspec.json.encode(state) + b"\n", is_last=True)
        return files.checkpoint

    def write_log(self, *requests, max_bytes=1 << 30):
        self.log.mkdir(parents=True, exist_ok=True)
        for request in requests:
            access_log.append_lines(self.log, max_bytes, msgspec.json.encode(request) + b"\n")

    def list_stored(self):
        with open_database(self.state_dir) as database:
            return database.list_entries()

    def sum_stored(self):
        """Return the stored completion tokens."""
        rows = list_rows(entry.rows for entry in self.list_stored() if not entry.gap)
        return sum(counts[3] for counts in rows.values())

    def list_stored_gaps(self):
        return sorted((entry.node, entry.gap) for entry in self.list_stored() if entry.gap)
