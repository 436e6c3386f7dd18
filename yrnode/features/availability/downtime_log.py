"""Keep this node's downtimes, and the record from which the next daemon derives further ones."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

from yrnode.features.availability.downtimes import LastRecord, begin_downtimes, find_idle_tiers
from yrnode.model.availability import Downtime, History
from yrnode.model.cause import Reason
from yrnode.model.lifecycle import Tier
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.process import process_table
from yrnode.store.saved_file import SavedFile

DOWNTIMES_FILE = "downtimes.json"
RECORD_PERIOD_S = 10.0
"""A power cut is dated at most this much too early."""
MAX_DOWNTIMES = 6
"""Earlier ones are kept because a node may start several times before the last one is back."""


def identify_boot() -> str:
    """Return an ID of the present boot. A new container counts as a boot too: no process outlives the first one."""
    first = process_table.read_process(1)
    return f"{process_table.read_boot_id()}/{first.start_ticks if first else 0}"


class DowntimeLog:
    """Records this node's downtimes.

    Create it after the components were adopted. Times in arguments are on the clock of the history.
    """

    def __init__(self, state_dir: Path, saved: History, snapshot: Snapshot) -> None:
        self._file = SavedFile(state_dir / DOWNTIMES_FILE, LastRecord)
        self._boot = identify_boot()
        last = self._file.load()
        # If the history is much newer, a version without this record has run since.
        if last is None or saved.until > last.saved_at + 2 * RECORD_PERIOD_S:
            last = LastRecord(0.0, 0.0, self._boot, {})
        self.last_record = last
        self._ended = list(last.downtimes)
        self._lasting: list[Downtime] = []
        self.idle_tiers: dict[Tier, Reason] = {}
        with background.continue_after_error("downtimes"):
            self.idle_tiers = find_idle_tiers(snapshot)
            self._lasting = begin_downtimes(last, self._boot, self.idle_tiers)

    @property
    def downtimes(self) -> tuple[Downtime, ...]:
        return (*self._ended, *self._lasting)[-MAX_DOWNTIMES:]

    def follow_components(self, snapshot: Snapshot, now: float) -> None:
        """Extend or end the lasting downtimes.

        A downtime lasts until a process starts, or the node can observe the whole cluster again.
        """
        self.idle_tiers = find_idle_tiers(snapshot)
        extended = [replace(downtime, until=now) for downtime in self._lasting]
        self._lasting = [d for d in extended if d.tier in self.idle_tiers and not snapshot.cluster_synced]
        self._ended += [downtime for downtime in extended if downtime not in self._lasting]

    def save_record(self, now: float, observed_at: float, *, has_ended: bool) -> Future[None]:
        record = LastRecord(now, observed_at, self._boot, self.idle_tiers, has_ended, self.downtimes)
        return self._file.save(record)
