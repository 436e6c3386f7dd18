"""Record the availability, save it, and share it with the other nodes (`sharing.py`)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from yrnode.explain.incidents.present_roles import collect_roles
from yrnode.explain.incidents.serving_level import CUT_OFF, Observation
from yrnode.features.availability import sharing
from yrnode.features.availability.downtime_log import RECORD_PERIOD_S, DowntimeLog
from yrnode.features.availability.downtimes import find_outages
from yrnode.features.availability.history_store import HistoryStore, StoredHistory
from yrnode.features.availability.journal import MAX_DETECTION_S, add_observation
from yrnode.features.availability.timeline import (
    continue_timeline,
    cut_timeline,
    limit_timeline,
    merge_timelines,
    shift_timeline,
)
from yrnode.model.availability import Downtime, History, ServingLevel, Timeline
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.state import NodeState
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.store.errors import StoreError, StoreRejected
from yrnode.store.saved_file import SavedFile
from yrnode.util.failure_counts import FAILURES
from yrnode.util.threads import FLUSH_TIMEOUT_S, Lane, wait_until_done

log = logging.getLogger("yrnode.node")

AVAILABILITY_FILE = "availability.json"
SYNC_PERIOD_S = 1.0
SAVE_PERIOD_S = 60.0
"""Between two saves of the history while nothing changes."""
SETTLE_S = 15.0
"""The first observations of a new daemon may be outdated, so the recorder writes again after this time."""
MIN_READ_PERIOD_S = 5.0
READ_PERIOD_PER_NODE_S = 0.25
MAX_BYTES_PER_S = 10_000
"""The rate limit of the writes to etcd, which keeps every value for an hour."""


@dataclass(frozen=True)
class _LocalHistory:
    """What this node knows: its own journal, and its copy of the shared history.

    `journal`: in monotonic seconds. `epoch_s`: the clock of the history minus the monotonic clock.
    `corrects_from`: on the recorder, where its own part of the history begins. `outages`: those that follow from
    the downtimes of the nodes. They count only where nothing was observed.
    """

    copy: History
    epoch_s: float
    journal: Timeline = ()
    corrects_from: float = math.inf
    outages: Timeline = ()

    def build_timeline(self) -> Timeline:
        own = shift_timeline(self.journal, self.epoch_s)
        observed = merge_timelines(continue_timeline(self.copy.intervals, own), own, self.corrects_from)
        outages = cut_timeline(self.outages, since=observed[0].since) if observed else ()
        return limit_timeline(merge_timelines(observed, outages))

    def convert_time(self, monotonic: float) -> float:
        """Return it on the clock of the history."""
        return max(0.0, round(monotonic + self.epoch_s, 3))


class AvailabilityRecorder:
    """Keeps this node's history of the availability.

    `add_observation` is called on each reconcile, and `synchronize` once per `SYNC_PERIOD_S`.
    """

    def __init__(
        self,
        node_state: NodeState,
        store: HistoryStore,
        state_dir: Path,
        publish_downtimes: Callable[[tuple[Downtime, ...]], None],
    ) -> None:
        self._node_state = node_state
        self._store = store
        self._publish_downtimes = publish_downtimes
        self._file = SavedFile(state_dir / AVAILABILITY_FILE, History)
        # etcd and the other nodes have the same history.
        saved = self._file.load(partial(log.warning, "the saved availability is ignored: %s")) or History()
        self._downtime_log = DowntimeLog(state_dir, saved, node_state.create_snapshot(time.monotonic()))
        self._downtimes: Mapping[str, tuple[Downtime, ...]] = {}
        saved = _extend_history(saved, self._downtime_log.last_record.observed_at)
        self._local = _LocalHistory(saved, node_state.wall_offset_s + saved.offset_s)
        self._keep_clock_ahead()
        self._stored = StoredHistory()
        self._is_aligned = False
        """The clock of the history was compared with this node's since the history last changed."""
        self._vacant_since: float | None = None
        self._lock = asyncio.Lock()
        self._lane = Lane()
        self._read_at = self._paused_until = self._saved_at = self._recorded_at = self._cut_off_at = -math.inf
        self._changed_at = time.monotonic()
        self._shared_outline: object = None
        self._saved_outline: object = None
        self._daemons: frozenset[str] = frozenset()
        """The daemons that ran at the last write. A later one has no journal of the time since then."""
        self._settled_at = math.inf
        """When the write is due that follows a new daemon by `SETTLE_S`."""

    def add_observation(self, observation: Observation, snapshot: Snapshot) -> None:
        if observation.cause == CUT_OFF:
            self._cut_off_at = snapshot.now
        elif observation.level is ServingLevel.NOT_SERVING and snapshot.now - self._cut_off_at < LEASE_TTL_S:
            # After a cut, the other nodes register again one after another.
            observation = Observation(ServingLevel.UNKNOWN, cause=CUT_OFF)
        synced_at = snapshot.now if snapshot.cluster_synced else snapshot.synced_at
        journal = add_observation(self._local.journal, observation, snapshot.now, synced_at)
        self._local = replace(self._local, journal=journal)

    async def refresh(self) -> None:
        """Read the shared history before it is shown, unless that was just done."""
        is_due = time.monotonic() - self._read_at >= SYNC_PERIOD_S
        if is_due and self._node_state.cluster_synced and not self._lock.locked():
            async with self._lock:
                with contextlib.suppress(StoreError):
                    await self._read()

    def build_timeline(self) -> Timeline:
        """Return the timeline on this node's wall clock."""
        return shift_timeline(self._local.build_timeline(), -self._offset_s)

    @property
    def _offset_s(self) -> float:
        return round(self._local.epoch_s - self._node_state.wall_offset_s, 3)

    @property
    def _outline(self) -> object:
        """A summary of the history that changes with everything but the passing of time.

        An interval counts once it has a length.
        """
        recent = (interval for interval in self._local.journal[-3:] if round(interval.duration_s, 2))
        return [(i.since, i.level, i.cause) for i in (*self._local.outages, *recent)], self._offset_s

    async def synchronize(self) -> None:
        snapshot = self._node_state.create_snapshot(time.monotonic())
        self._follow_downtimes(snapshot)
        if not snapshot.cluster_synced:
            self._vacant_since = None
        elif self._is_exchange_due(snapshot):
            await self._exchange(snapshot)
        outline = self._outline, self._stored.mod_revision, self._downtime_log.idle_tiers
        if outline != self._saved_outline or snapshot.now - self._saved_at >= SAVE_PERIOD_S:
            self._saved_outline = outline
            self._saved_at = snapshot.now
            self._local = replace(self._local, journal=limit_timeline(self._local.journal))
            self._lane.submit(self._write_file, self._local, self._offset_s)
            self._save_record()
        elif snapshot.now - self._recorded_at >= RECORD_PERIOD_S:
            self._save_record()

    def _follow_downtimes(self, snapshot: Snapshot) -> None:
        now = self._local.convert_time(snapshot.now)
        self._downtime_log.follow_components(snapshot, now)
        own = self._downtime_log.downtimes
        if snapshot.cluster_synced:
            self._publish_downtimes(own)
        published = {name: node.downtimes for name, node in snapshot.cluster.nodes.items() if node.downtimes}
        downtimes = {**self._downtimes, **published, snapshot.node_name: own}
        if downtimes != self._downtimes:
            self._downtimes = downtimes
            # Another node may have booted with a clock that is ahead.
            outages = cut_timeline(find_outages(downtimes, collect_roles(snapshot)), until=now)
            self._local = replace(self._local, outages=outages)

    def _save_record(self, *, has_ended: bool = False) -> Future[None]:
        local = self._local
        self._recorded_at = time.monotonic()
        observed_at = local.convert_time(local.journal[-1].until) if local.journal else 0.0
        return self._downtime_log.save_record(local.convert_time(self._recorded_at), observed_at, has_ended=has_ended)

    def _write_file(self, local: _LocalHistory, offset_s: float) -> None:
        """Save the history.

        This runs in a thread, since a long timeline takes time to build. The check of `state_dir` reports a full
        disk.
        """
        self._file.write(replace(local.copy, intervals=local.build_timeline(), offset_s=offset_s))

    def _is_exchange_due(self, snapshot: Snapshot) -> bool:
        is_read_due = snapshot.now - self._read_at >= _compute_read_period_s(snapshot)
        return snapshot.now >= self._paused_until and (is_read_due or self._has_work(snapshot))

    async def _exchange(self, snapshot: Snapshot) -> None:
        async with self._lock:
            try:
                with FAILURES.attempt("share the availability in etcd", StoreRejected):
                    await self._read()
                    await self._write()
            except StoreError as e:
                log.debug("the availability was not shared: %s", e)
                self._paused_until = snapshot.now + _compute_read_period_s(snapshot)

    def _has_work(self, snapshot: Snapshot) -> bool:
        """Whether this node may have something to write."""
        if self._stored.is_newer or not any(interval.duration_s for interval in self._local.journal):
            return False
        if self._stored.history.recorder == snapshot.node_name and self._needs_heartbeat(snapshot):
            return True
        return self._may_take_over(snapshot) or self._shared_outline != self._select_outline(snapshot)

    def _select_outline(self, snapshot: Snapshot) -> object:
        """Return a value that changes when a write to etcd may be due.

        Only the recorder writes after a change of its own journal.
        """
        is_recorder = self._stored.history.recorder == snapshot.node_name
        return self._stored.mod_revision, self._is_aligned, is_recorder and self._outline

    def _needs_heartbeat(self, snapshot: Snapshot) -> bool:
        has_new_daemon = any(node.daemon_id not in self._daemons for node in snapshot.cluster.nodes.values())
        has_other_clock = self._stored.history.offset_s != self._offset_s
        due_at = min(self._settled_at, self._changed_at + sharing.HEARTBEAT_S)
        return has_new_daemon or has_other_clock or snapshot.now >= due_at

    def _may_take_over(self, snapshot: Snapshot) -> bool:
        history = self._stored.history
        is_vacant = sharing.is_vacant(history, snapshot.now - self._changed_at, snapshot)
        if not is_vacant or history.recorder == snapshot.node_name or not self._knows_clock(snapshot):
            self._vacant_since = None
            return False
        self._vacant_since = self._vacant_since or snapshot.now
        return snapshot.now - self._vacant_since >= sharing.compute_turn_s(snapshot)

    def _knows_clock(self, snapshot: Snapshot) -> bool:
        """Whether this node is aligned with the recorder's clock, or need not wait for that.

        The clock of a recorder that is absent can no longer be compared.
        """
        return self._is_aligned or self._stored.history.recorder not in snapshot.cluster.nodes

    async def _read(self) -> None:
        self._read_at = time.monotonic()
        stored = await self._store.read_history(self._stored)
        snapshot = self._node_state.create_snapshot(time.monotonic())
        history = stored.history
        if stored is not self._stored:
            is_recorder = history.recorder == snapshot.node_name
            corrects_from = min(self._local.corrects_from, history.until) if is_recorder else math.inf
            merged = merge_timelines(history.intervals, self._local.copy.intervals)
            copy = replace(history, intervals=limit_timeline(merged))
            self._local = replace(self._local, copy=copy, corrects_from=corrects_from)
            self._is_aligned = is_recorder and self._is_aligned
            self._stored = stored
            self._changed_at = snapshot.now
        if not self._is_aligned and (offset_s := sharing.find_offset(history, snapshot)) is not None:
            self._local = replace(self._local, epoch_s=snapshot.wall_offset_s + offset_s)
            self._is_aligned = True
        self._keep_clock_ahead()

    def _keep_clock_ahead(self) -> None:
        """Advance the history's clock if it has fallen behind, so that no history ends in the future."""
        behind_s = self._local.copy.until - time.monotonic() - self._local.epoch_s
        if behind_s >= sharing.MIN_SKEW_S:
            self._local = replace(self._local, epoch_s=self._local.epoch_s + behind_s)

    async def _write(self) -> None:
        snapshot = self._node_state.create_snapshot(time.monotonic())
        if not snapshot.cluster_synced or not self._has_work(snapshot):
            return
        outline = self._outline
        if self._knows_clock(snapshot):
            if (history := self._build_history(snapshot)) and not await self._replace_history(history, snapshot):
                return
            # The history has the rest, and the beginning of a fault is not moved further back.
            kept_since = self._stored.history.until - self._local.epoch_s - MAX_DETECTION_S
            self._local = replace(self._local, journal=cut_timeline(self._local.journal, since=kept_since))
        is_recorder = self._stored.history.recorder == snapshot.node_name
        self._shared_outline = self._stored.mod_revision, self._is_aligned, is_recorder and outline

    def _build_history(self, snapshot: Snapshot) -> History | None:
        """Return what to write, if anything."""
        shared = self._stored.history
        timeline = self._local.build_timeline()
        is_recorder = shared.recorder == snapshot.node_name
        has_news = is_recorder and (sharing.has_news(shared, timeline) or self._needs_heartbeat(snapshot))
        if has_news or self._may_take_over(snapshot):
            return replace(shared, intervals=timeline, recorder=snapshot.node_name, offset_s=self._offset_s)
        completed = cut_timeline(timeline, until=shared.until)
        return replace(shared, intervals=completed) if completed != shared.intervals else None

    async def _replace_history(self, history: History, snapshot: Snapshot) -> bool:
        previous = self._stored
        self._paused_until = snapshot.now + previous.size / MAX_BYTES_PER_S
        stored = await self._store.replace_history(previous, history)
        if stored is None:
            return False
        self._stored = stored
        self._local = replace(self._local, copy=history)
        if history.recorder == snapshot.node_name:
            self._local = replace(self._local, corrects_from=min(self._local.corrects_from, previous.history.until))
            self._record_daemons(snapshot)
            self._is_aligned = True
            self._changed_at = snapshot.now
        return True

    def _record_daemons(self, snapshot: Snapshot) -> None:
        daemons = frozenset(node.daemon_id for node in snapshot.cluster.nodes.values())
        if self._daemons and daemons - self._daemons:
            self._settled_at = snapshot.now + SETTLE_S
        elif snapshot.now >= self._settled_at:
            self._settled_at = math.inf
        self._daemons = daemons

    async def close(self) -> None:
        snapshot = self._node_state.create_snapshot(time.monotonic())
        with background.continue_after_error("downtimes"):
            self._downtime_log.follow_components(snapshot, self._local.convert_time(snapshot.now))
        saves = self._lane.submit(self._write_file, self._local, self._offset_s), self._save_record(has_ended=True)
        await asyncio.gather(*(wait_until_done(save, FLUSH_TIMEOUT_S) for save in saves))


def _extend_history(saved: History, observed_at: float) -> History:
    """Extend the last interval until the last observation.

    It has lasted so long, because each change is saved at once.
    """
    if not saved.intervals or not 0 < observed_at - saved.until <= SAVE_PERIOD_S:
        return saved
    *earlier, last = saved.intervals
    return replace(saved, intervals=(*earlier, replace(last, until=observed_at)))


def _compute_read_period_s(snapshot: Snapshot) -> float:
    return max(MIN_READ_PERIOD_S, READ_PERIOD_PER_NODE_S * len(snapshot.cluster_nodes))
