"""Keep the ledgers of one process, which `protocol/ledger.py` describes.

The event loop changes only memory. A thread writes the checkpoints, and begins each hour's ledger.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from yrnode.relay.protocol.journal import (
    NO_LINE,
    EndedRequest,
    GapCause,
    JournalWriter,
    LedgerChange,
    LedgerState,
    OpenedRequest,
    SettledLines,
    UnwrittenLine,
    build_gap,
)
from yrnode.relay.protocol.ledger import HOUR_S, LedgerFiles, locate_ledger, name_process, write_checkpoint
from yrnode.relay.protocol.messages import RelaySettings

CHECKPOINT_PERIOD_S = 1.0
IDLE_CHECKPOINT_S = 60.0
"""The period of the checkpoints without a change. The gap of a power cut begins at the last one."""
_CLOSING_PERIOD_S = 0.02
_encode = msgspec.json.Encoder().encode


@dataclass(eq=False)
class OwnLedger:
    files: LedgerFiles
    journal: JournalWriter
    state: LedgerState
    hour: float
    checkpoint_at: float = 0.0
    """When the last checkpoint was taken, or 0 after a change."""

    def apply(self, change: LedgerChange) -> None:
        self.state.apply(change)
        self.checkpoint_at = 0.0
        if not self.journal.append(_encode(change) + b"\n"):
            self.restart_journal()

    def restart_journal(self) -> bytes:
        """Replace the journal's changes by the state, and return that."""
        self.state.saved_at = time.time()
        encoded = _encode(self.state) + b"\n"
        self.journal.restart(encoded)
        return encoded


class LedgerKeeper:
    """A request has a number that no other open one has. Any thread may call the methods, after `start`."""

    def __init__(self, settings: RelaySettings) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._ledgers: list[OwnLedger] = []
        """New requests go to the last one. An earlier one stays until its requests have ended, and are logged."""
        self._serials = itertools.count()
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._write_checkpoints, daemon=True)
        self.waiting_bytes = 0
        """The size of the lines that wait for the access log."""

    def start(self) -> None:
        self._ledgers.append(self._create_ledger())
        self._thread.start()

    def open_request(self, opened: OpenedRequest) -> None:
        with self._lock:
            self._find_ledger(opened.number).apply(opened)

    def end_request(self, ended: EndedRequest, unlogged: GapCause | None) -> None:
        """`unlogged`: why the request has no line, although the access log should have one."""
        with self._lock:
            ledger = self._find_ledger(ended.number)
            if unlogged:
                ledger.apply(SettledLines(0, build_gap([ended.time], unlogged)))
            ledger.apply(ended)
            if ended.line is not NO_LINE:
                self.waiting_bytes += len(ended.line)

    def list_batches(self, size: int) -> Iterator[tuple[OwnLedger, list[UnwrittenLine]]]:
        """Yield the oldest waiting lines of each ledger that has any."""
        for ledger in self._ledgers.copy():
            if lines := ledger.state.lines[:size]:
                yield ledger, lines

    def settle_lines(self, ledger: OwnLedger, settled: SettledLines) -> None:
        with self._lock:
            self.waiting_bytes -= sum(len(line.text) for line in ledger.state.lines[: settled.count])
            ledger.apply(settled)

    def close(self, timeout_s: float) -> None:
        """Wait for the last lines and checkpoints. The daemon writes those that a slow disk has not taken."""
        with self._lock:
            self._is_closing.set()
            for ledger in self._ledgers:
                ledger.state.is_closed = True
                ledger.checkpoint_at = 0.0
                ledger.restart_journal()
        self._thread.join(timeout_s)

    def _find_ledger(self, number: int) -> OwnLedger:
        for ledger in self._ledgers:
            if number in ledger.state.open:
                break
        return ledger

    def _create_ledger(self) -> OwnLedger:
        name = f"{name_process(os.getpid())}-{next(self._serials)}"
        files = locate_ledger(Path(self._settings.node_run_dir), Path(self._settings.state_dir), name)
        now = time.time()
        ledger = OwnLedger(
            files, JournalWriter(files.journal), LedgerState(self._settings.instance, now), now // HOUR_S
        )
        ledger.restart_journal()
        return ledger

    def _write_checkpoints(self) -> None:
        while self._ledgers:
            # After a failure no ledger is added, because without their checkpoints they would fill `run_dir`.
            with contextlib.suppress(OSError):
                for ledger in self._ledgers.copy():
                    self._save_ledger(ledger)
                self._begin_next_hour()
            if self._is_closing.wait(CHECKPOINT_PERIOD_S):
                time.sleep(_CLOSING_PERIOD_S)

    def _save_ledger(self, ledger: OwnLedger) -> None:
        state = ledger.state
        with self._lock:
            state.is_closed |= ledger is not self._ledgers[-1] and not (state.open or state.lines)
            is_last = state.is_final
            encoded = ledger.restart_journal()
            if not is_last and abs(state.saved_at - ledger.checkpoint_at) < IDLE_CHECKPOINT_S:
                return
            ledger.checkpoint_at = state.saved_at
        try:
            if self._settings.saves_ledgers:
                write_checkpoint(ledger.files, encoded, is_last=is_last)
        except OSError:
            ledger.checkpoint_at = 0.0
            raise
        if is_last:
            with self._lock:
                self._ledgers.remove(ledger)

    def _begin_next_hour(self) -> None:
        if self._is_closing.is_set():
            return
        current = self._ledgers[-1]
        if time.time() // HOUR_S != current.hour and (current.state.sums or current.state.gaps):
            ledger = self._create_ledger()
            with self._lock:
                ledger.state.is_closed = self._is_closing.is_set()
                self._ledgers.append(ledger)
