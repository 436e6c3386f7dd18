"""Read the ledgers of this node's relay: the usage, the lost requests and the gaps that its processes have counted.

Each process begins a ledger at its start, and a new one every hour. A request counts in the ledger in which it has
begun. So several ledgers may have the same hour, and their sums add up.

A ledger has two files with its name. The journal in `run_dir` is exact, and outlasts the process. The checkpoint in
`state_dir` is about a second old, and outlasts a reboot. The process writes the last checkpoint, or the daemon does
after a crash. The ledger has then ended, and can be stored and removed.

Every function blocks, and may raise OSError.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple

from yrnode.relay.protocol.journal import (
    FILE_MODE,
    GapCause,
    LedgerGap,
    LedgerState,
    build_gap,
    decode_state,
    read_journal,
)
from yrnode.relay.protocol.paths import is_inference
from yrnode.relay.protocol.request_record import RequestRecord
from yrnode.relay.protocol.token_usage import NO_COUNTS
from yrnode.util.synced_files import replace_file

DIRECTORY = "ledgers"
"""The name of a directory below `run_dir`, and of one below `state_dir`. They belong to the relay's user."""
NAME_PATTERN = r"[0-9a-f]{32}-\d+-\d+-\d+"
"""A ledger's name has the boot, the process's ID and start time, and a serial number."""
JOURNAL_SUFFIX = "-journal"
"""It keeps the two files apart where `run_dir` is also `state_dir`."""
HOUR_S = 3600
MAX_SILENCE_S = 2.0
"""A process that runs renews `LedgerState.saved_at` within this time."""
_LATE_S = 1.0
_MAX_CHECKPOINT_BYTES = 32 << 20


class HourUsage(NamedTuple):
    """The requests of one key for one model that have arrived in one hour."""

    hour: int
    """The beginning of the hour, in seconds since the epoch."""
    key: str
    """The key's name. It is empty only on an endpoint that needs no key."""
    model: str
    """The model as `name_model` labels it."""
    counts: list[int]
    """As in `UsageRow`."""
    lost: int
    """The lost inference requests. One that has delivered output is also in `counts`, unless its process has died."""


@dataclass(frozen=True)
class Ledger:
    """One ledger as it is now.

    Its counts only grow. But after a reboot, they may fall back to the last checkpoint, so keep the larger ones.
    """

    name: str
    """Unique among all ledgers of all nodes."""
    rows: list[HourUsage]
    gaps: list[LedgerGap]
    """A gap keeps its position and its cause. The last one may still widen."""
    pending_gaps: list[LedgerGap]
    """What is missing at present, and must not be stored: it will be written, or become one of `gaps`."""
    has_ended: bool
    """Whether it will never change again."""


class LedgerFiles(NamedTuple):
    journal: Path
    checkpoint: Path


class FoundLedger(NamedTuple):
    name: str
    state: LedgerState
    is_running: bool
    """Whether its process runs."""
    is_exact: bool
    """Whether the state is the last one that the process has had."""
    has_ended: bool

    @property
    def has_crashed(self) -> bool:
        """Whether its process has died, and the ledger does not show that yet."""
        return not self.is_running and bool(self.state.open or not self.state.is_closed)


def read_ledgers(run_dir: Path, state_dir: Path) -> list[Ledger]:
    """Read all ledgers of the node with these directories. The open requests of a dead process count as lost."""
    return list(map(_describe_ledger, find_ledgers(run_dir, state_dir)))


def remove_ledger(run_dir: Path, state_dir: Path, name: str) -> None:
    """Remove a ledger that has ended, once it is stored. If this is interrupted, the ledger is read as before."""
    for path in locate_ledger(run_dir, state_dir, name):
        path.unlink(missing_ok=True)


def locate_ledger(run_dir: Path, state_dir: Path, name: str) -> LedgerFiles:
    return LedgerFiles(run_dir / DIRECTORY / f"{name}{JOURNAL_SUFFIX}", state_dir / DIRECTORY / name)


def write_checkpoint(files: LedgerFiles, state: bytes, *, is_last: bool) -> None:
    replace_file(files.checkpoint, state, FILE_MODE)
    if is_last:
        files.journal.unlink(missing_ok=True)


def name_process(pid: int) -> str:
    """Return the beginning of the names of a process's ledgers, or an empty string if it does not run."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return ""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip().replace("-", "")
    return "" if state in (b"Z", b"X") else f"{boot}-{pid}-{int(fields[18])}"


def find_ledgers(run_dir: Path, state_dir: Path) -> Iterator[FoundLedger]:
    names = {name for directory in (run_dir, state_dir) for name in _list_names(directory / DIRECTORY)}
    for name in sorted(names):
        process, _, _ = name.rpartition("-")
        # This comes first, because the files of a dead process no longer change.
        is_running = name_process(int(process.split("-")[1])) == process
        if found := _read_files(name, locate_ledger(run_dir, state_dir, name), is_running=is_running):
            yield found


def _list_names(directory: Path) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        names = (name.removesuffix(JOURNAL_SUFFIX) for name in os.listdir(directory))
        return [name for name in names if re.fullmatch(NAME_PATTERN, name, re.ASCII)]
    return []


def _read_files(name: str, files: LedgerFiles, *, is_running: bool) -> FoundLedger | None:
    """Return None for a ledger that has been removed, or has no content yet."""
    journal = checkpoint = None
    written_at = []
    if file := _open_file(files.journal):
        with file:
            journal = decode_state(read_journal(file))
            written_at.append(os.fstat(file.fileno()).st_mtime)
    if file := _open_file(files.checkpoint):
        with file:
            checkpoint = decode_state(file.read(_MAX_CHECKPOINT_BYTES))
            written_at.append(os.fstat(file.fileno()).st_mtime)
    if checkpoint and checkpoint.is_final:
        return FoundLedger(name, checkpoint, is_running, is_exact=True, has_ended=True)
    # A `run_dir` on a disk may keep some pages of a journal through a reboot.
    if journal and name.startswith(name_process(os.getpid()).partition("-")[0]):
        return FoundLedger(name, journal, is_running, is_exact=True, has_ended=False)
    if checkpoint:
        return FoundLedger(name, checkpoint, is_running, is_exact=checkpoint.is_closed, has_ended=False)
    if is_running or not written_at:
        return None
    # All its files are damaged.
    return FoundLedger(name, LedgerState("", min(written_at) - HOUR_S), is_running, is_exact=False, has_ended=False)


def _open_file(path: Path) -> BinaryIO | None:
    """Open a regular file. The relay's user may have put a link or a pipe in its place."""
    try:
        if stat.S_ISREG(path.lstat().st_mode):
            return open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb")
    except FileNotFoundError:
        pass
    return None


def list_open_records(state: LedgerState) -> list[tuple[str, RequestRecord]]:
    """List the model and the record of each open request."""
    return [(opened.model, RequestRecord(*opened.record)) for opened in state.open.values()]


def count_as_lost(found: FoundLedger, lost: list[tuple[str, RequestRecord]], ended_at: float) -> LedgerGap:
    """Add the open requests of a dead process to its sums, and return the gap of its death.

    There is a gap even without an open request, because the process may not have read one that its client has sent.
    """
    state = found.state
    counted = [(model, record) for model, record in lost if is_inference(record.method, record.api)]
    for model, record in counted:
        state.add_counts(record.time, record.key_name, model, (*NO_COUNTS, 1))
    arrivals = [state.saved_at, *(record.time for _, record in lost)]
    cause: GapCause = "crash" if found.is_exact else "reboot"
    return LedgerGap(min(arrivals), max(ended_at, *arrivals), cause, len(counted))


def list_pending_gaps(found: FoundLedger) -> list[LedgerGap]:
    """Return the gap of the lines that wait for the access log, unless they wait only for their batch."""
    lines = found.state.lines
    is_late = lines and (time.time() - lines[0].ended_at > _LATE_S or not found.is_running)
    return [build_gap([line.time for line in lines], "disk")] if is_late else []


def _describe_ledger(found: FoundLedger) -> Ledger:
    state = found.state
    pending = list_pending_gaps(found)
    if found.has_crashed:
        # Only the access log shows which of a checkpoint's open requests have ended after it.
        lost = list_open_records(state) if found.is_exact else []
        pending.append(count_as_lost(found, lost, state.saved_at + MAX_SILENCE_S))
    rows = [
        HourUsage(hour, key, model, counts[:-1], counts[-1])
        for hour, keys in state.sums.items()
        for key, models in keys.items()
        for model, counts in models.items()
    ]
    return Ledger(found.name, rows, state.gaps, pending, found.has_ended)
