"""Follow the keys under a prefix through outages, compactions and frozen connections."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from yrnode.store.errors import HistoryCompacted, ResponseTooLong, StoreClosed, StoreError, StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.operations import KeyEvent, KeyValue, Listing, StartTask
from yrnode.store.transport import WatchStream
from yrnode.store.wire import Fingerprint
from yrnode.util.timing import Backoff

_log = logging.getLogger(__name__)
_MAX_EVENT_DELAY_S = 0.5
"""An event that a read of etcd has already seen must arrive within this time."""
_MIN_RETRY_DELAY_S = 0.05
_MAX_RETRY_DELAY_S = 1.0
"""The longest delay is less than a third of a lease of 5 s."""
MANY_KEYS = 256
"""With more keys, a watch avoids reading them all. All nodes watch, so etcd's load would be quadratic."""
_COMPARED_KEYS = 8


def diff_listing(known: Mapping[str, KeyValue], listing: Listing) -> tuple[KeyEvent, ...]:
    """Return the events that lead from the known keys to the listing, in the order of store versions.

    Only the last put of each key is included. Deletions come last, because their store versions are unknown.
    """
    present = {kv.key for kv in listing.items}
    changed = [kv for kv in listing.items if known.get(kv.key) != kv]
    puts = [KeyEvent(kv.key, kv.mod_revision, kv) for kv in sorted(changed, key=lambda kv: kv.mod_revision)]
    return (*puts, *(KeyEvent(key, listing.store_version) for key in sorted(known) if key not in present))


def compute_fingerprint(known: Mapping[str, KeyValue]) -> Fingerprint:
    """Return the fingerprint that a probe reads if etcd has exactly these keys."""
    return Fingerprint(max((kv.mod_revision for kv in known.values()), default=0), len(known))


class Watch:
    """An async iterator over batches of events. A batch has all events that have arrived, and never half a
    transaction.

    It begins with all existing keys, and ends only when it or the store is closed. After an outage it continues where
    it stopped. If that is impossible, because its history was compacted or etcd lost data, it lists the keys again
    and delivers the difference as one batch, whose store versions may be lower than the previous ones.

    A silent connection may be quiet or broken: after `idle_s` without an event, the watch compares what it has
    received with a read. A broken connection is detected within `idle_s` and the timeout of the store together.
    """

    def __init__(self, store: Store, prefix: str, *, idle_s: float = 2.0) -> None:
        self._store = store
        self._prefix = prefix
        self._idle_s = idle_s
        self._store_version = 0
        self._compared_version: int | None = None
        """A store version up to which the present connection is known to have missed nothing."""
        self._known: dict[str, KeyValue] = {}
        self._backoff = Backoff(_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S, jitter=0.5)
        self._task: asyncio.Task[None] | None = None
        self._events: list[KeyEvent] = []
        self._has_events = asyncio.Event()
        self._closed = False
        self._sync_request: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.on_sync: Callable[[], None] = lambda: None
        """Called when a requested sync has succeeded."""
        self.error: Exception | None = None
        self.unbroken_since: float | None = None
        """Monotonic time since when no event can have been missed. None while etcd is unreachable."""
        self.synced_at: float | None = None
        """Monotonic time when the watch was last known to be complete. At most `idle_s` ago while etcd is
        reachable."""

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> tuple[KeyEvent, ...]:
        await self._has_events.wait()
        events = tuple(self._events)
        self._events = []
        if not events:
            raise StopAsyncIteration
        if not self._closed:
            self._has_events.clear()
        return events

    def start(self, start_task: StartTask) -> None:
        """Start to follow the prefix."""
        self._task = start_task(f"watch of {self._prefix}", self._run)

    def request_sync(self) -> None:
        """Check now whether an event was missed, instead of after `idle_s`."""
        if not self._sync_request.done():
            self._sync_request.set_result(None)

    def list_known(self, keys: Iterable[str]) -> list[KeyValue]:
        """Return the latest values of these keys."""
        return [self._known[key] for key in keys if key in self._known]

    async def close(self) -> None:
        """Stop following the prefix. Iterators end."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        self.unbroken_since = None
        self._events = []
        self._closed = True
        self._has_events.set()

    async def _run(self) -> None:
        while True:
            try:
                await self._catch_up()
                stream = await self._store.stream(self._prefix, self._store_version + 1)
                with contextlib.closing(stream):
                    self._record_sync()
                    await self._deliver(stream)
            except Exception as error:
                self.unbroken_since = None
                self.error = error
                if isinstance(error, StoreClosed):
                    self._closed = True
                    self._has_events.set()
                    return
                if not isinstance(error, StoreError):
                    _log.exception("watch of %s failed; retrying", self._prefix)
                if isinstance(error, ResponseTooLong):
                    # The events since then cannot be read, but the present keys can.
                    self._store_version = 0
            await asyncio.sleep(self._backoff.next_s())

    async def _catch_up(self) -> None:
        """List the keys again, unless etcd still has the store version up to which they are known.

        An etcd that lost its data may have reached that version again, so the keys at that version are compared too.
        """
        if self._store_version:
            with contextlib.suppress(HistoryCompacted):
                if await self._has_same_history():
                    return
        listing = await self._store.list(self._prefix)
        self._add_events(diff_listing(self._known, listing))
        self._store_version = listing.store_version

    async def _has_same_history(self) -> bool:
        """Return whether etcd had the known keys at their store version. Raises HistoryCompacted."""
        version = self._store_version
        newest = heapq.nlargest(_COMPARED_KEYS, self._known.values(), key=lambda kv: kv.mod_revision)
        if len(self._known) > MANY_KEYS and newest[0].mod_revision == version:
            # Another history would not end with the same writes, which have random leases and the times of nodes.
            return newest == [await self._store.get(kv.key, store_version=version) for kv in newest]
        past = await self._store.list(self._prefix, store_version=version)
        return {kv.key: kv for kv in past.items} == self._known

    async def _is_complete(self, stream: WatchStream) -> bool:
        """Return whether the stream has delivered all changes that a read of etcd finds."""
        version = await stream.read_store_version(self._prefix) if len(self._known) > MANY_KEYS else None
        if version is not None and version in (self._store_version, self._compared_version):
            return True
        is_complete = await stream.probe(self._prefix) == compute_fingerprint(self._known)
        self._compared_version = version if is_complete else None
        return is_complete

    async def _deliver(self, stream: WatchStream) -> None:
        """Deliver events until the connection breaks, or does not deliver what a read of etcd returns."""
        reading = asyncio.ensure_future(stream.next())
        is_behind = False
        self._compared_version = None
        try:
            while True:
                # While events are missing, wait only for them.
                expected: set[asyncio.Future[Any]] = {reading} if is_behind else {reading, self._sync_request}
                timeout_s = _MAX_EVENT_DELAY_S if is_behind else self._idle_s
                await asyncio.wait(expected, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                sync_requested = self._sync_request.done()
                if reading.done():
                    self._add_events(reading.result())
                    self._record_sync()
                    reading = asyncio.ensure_future(stream.next())
                elif await self._is_complete(stream):
                    self._record_sync()
                    if sync_requested:
                        self._sync_request = asyncio.get_running_loop().create_future()
                        self.on_sync()
                elif is_behind and not reading.done():
                    raise StoreUnavailable(f"watch of {self._prefix}: the connection delivers no events")
                else:
                    is_behind = True
                    continue
                # Not when the connection opens: one that breaks at once must not be opened again without delay.
                self._backoff.reset()
                is_behind = False
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    def _add_events(self, events: tuple[KeyEvent, ...]) -> None:
        """Apply the events to the known keys, and pass them to the iterators."""
        for event in events:
            if event.kv is None:
                self._known.pop(event.key, None)
            else:
                self._known[event.key] = event.kv
            self._store_version = event.store_version
        if events:
            self._events += events
            self._has_events.set()

    def _record_sync(self) -> None:
        self.error = None
        self.synced_at = time.monotonic()
        self.unbroken_since = self.unbroken_since or self.synced_at
