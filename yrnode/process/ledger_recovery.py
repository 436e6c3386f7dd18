"""End the ledger of a relay's process that has died, or has left before a slow disk took its last lines.

The ledger's files stay as they are until its last checkpoint. So the work can be interrupted and repeated.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from pathlib import Path

import msgspec

from yrnode.process.access_log_reader import open_log, read_blocks
from yrnode.relay.protocol.access_log import BATCH_LINES, encode_record, write_batch
from yrnode.relay.protocol.journal import LedgerState, UnwrittenLine
from yrnode.relay.protocol.ledger import MAX_SILENCE_S, FoundLedger, count_as_lost, list_open_records
from yrnode.relay.protocol.messages import AccessLogSettings
from yrnode.relay.protocol.request_record import LOST, RequestRecord

CRASH_CODE = "relay_crashed"
"""The error code in the record of a request whose process has died."""
_HEAD = re.compile(rb'\{"id":"(?:[^"\\\n]|\\.)*","time":[\d.e+-]+,')
"""Matches the ID and the arrival at the beginning of a line, which identify a request."""
_CRASH_FIELD = b'"code":"%s"' % CRASH_CODE.encode()


def close_ledger(found: FoundLedger, log: AccessLogSettings, ended_at: float) -> LedgerState:
    """Return the state in which the open requests are lost, and only lines wait that the access log lacks.

    `ended_at`: the latest time at which the process may have died. This blocks.
    """
    state = found.state
    opened = [
        (model, record, _build_lost_line(record, state, ended_at)) for model, record in list_open_records(state)
    ]
    lines = [*state.lines, *(line for _, _, line in opened)]
    logged = _find_logged(log, {_read_head(line) for line in lines}, min((line.time for line in lines), default=0.0))
    if found.has_crashed:
        # A request of a checkpoint may have ended after it.
        lost = [
            (model, record)
            for model, record, line in opened
            if _CRASH_FIELD in logged.get(_read_head(line), _CRASH_FIELD)
        ]
        state.gaps.append(count_as_lost(found, lost, ended_at))
    state.open = {}
    state.lines = [line for line in lines if _read_head(line) not in logged]
    state.is_closed = True
    return state


def write_lines(state: LedgerState, log: AccessLogSettings) -> None:
    """Append the waiting lines to the access log, or turn them into a gap. Some may go on waiting. This blocks."""
    while lines := state.lines[:BATCH_LINES]:
        settled = write_batch(log, lines)[0]
        if not settled.count:
            return
        state.apply(settled)


def _build_lost_line(record: RequestRecord, state: LedgerState, ended_at: float) -> UnwrittenLine:
    record.outcome, record.code, record.in_ledger = LOST, CRASH_CODE, True
    record.duration_s = max(0.0, min(ended_at, state.saved_at + MAX_SILENCE_S) - record.time)
    return UnwrittenLine(record.time, ended_at, msgspec.Raw(encode_record(record)))


def _read_head(line: UnwrittenLine) -> bytes:
    head = _HEAD.match(bytes(line.text))
    return head[0] if head else b""


def _find_logged(log: AccessLogSettings, heads: Collection[bytes], since: float) -> dict[bytes, bytes]:
    """Return the whole lines with these heads. A process may have died between a write and its note of that."""
    found = {}
    if heads and log["directory"]:
        with contextlib.suppress(OSError), open_log(Path(log["directory"])) as files:
            for block in read_blocks(files, since):
                for line in block.splitlines():
                    if (head := _HEAD.match(line)) and head[0] in heads and line.endswith(b"}"):
                        found[head[0]] = line
    return found
