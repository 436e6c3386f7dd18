"""The events of this node, in order: in memory, in the log, in the events file, and for subscribers."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from yrnode.model.cause import Cause, Reason
from yrnode.model.event import Event, EventType
from yrnode.model.incident import IncidentSummary
from yrnode.model.redaction import Redactor
from yrnode.telemetry.event_file import EventFile, EventFilter, read_selected_events
from yrnode.telemetry.log import JOURNAL_FIELDS

log = logging.getLogger("yrnode.events")

_MAX_FILE_BYTES = 4 * 1024**2
MAY_NEED_ACTION = frozenset(
    {EventType.ACTION_FAILED, EventType.TASK_FAILED, EventType.API_PORT_IN_USE, EventType.NOTIFICATION_FAILED}
)
"""Events that are logged as warnings although no component has failed."""
IDLE_PERIOD_S = 0.5


class EventLog:
    """Records this node's events, and passes them on to subscribers.

    To be used from the event loop's thread only. Never raises or waits because of a disk.

    `path`: the events file, None for memory only. It and its predecessor have at most `max_bytes` each. `keep`: the
    number of events in memory. The sequence numbers continue those of the file, with a gap after a crash.
    """

    def __init__(
        self,
        path: Path | None,
        max_bytes: int = _MAX_FILE_BYTES,
        keep: int = 2000,
        redact: Callable[[str], str] | None = None,
    ) -> None:
        self._redact = redact or Redactor()
        self._file = EventFile(path, max_bytes, keep) if path else None
        self._events: deque[Event] = deque(self._file.load(keep) if self._file else (), maxlen=keep)
        last_saved = max((e.seq for e in self._events), default=0)
        self.last_seq = self._file.reserve_numbers(last_saved) if self._file else 0
        """The highest number that may have been used, 0 before the first event."""
        self._subscribers: set[asyncio.Event] = set()

    def emit(
        self,
        target: str,
        type: EventType,
        cause: Cause,
        *,
        instance: str = "",
        generation: int = 0,
        incident: IncidentSummary | None = None,
        subject: str = "",
    ) -> Event:
        self.last_seq += 1
        is_culprit = cause.component == target
        event = Event(
            seq=self.last_seq,
            at=round(time.time(), 3),
            target=target,
            type=type,
            reason=cause.reason.value,
            message=self._redact(cause.describe(target)),
            detail=self._redact(cause.detail),
            instance=instance,
            generation=generation,
            culprit="" if is_culprit else cause.component,
            culprit_node="" if is_culprit else cause.node,
            incident=incident,
            subject=subject,
        )
        self._events.append(event)
        is_outage = cause.reason is Reason.NOT_ANSWERING
        level = logging.WARNING if cause.is_problem or is_outage or type in MAY_NEED_ACTION else logging.INFO
        log.log(level, "%s", event.format_line(), extra={JOURNAL_FIELDS: build_journal_fields(event)})
        if self._file:
            self._file.append(event)
        for subscriber in self._subscribers:
            subscriber.set()
        return event

    def close(self) -> None:
        """Save in the background that no event follows, so that the next daemon continues without a gap."""
        if self._file:
            self._file.release_numbers(self.last_seq)

    def flush(self) -> None:
        """Wait until the events are on the disk, for a limited time. Called in a thread."""
        if self._file:
            self._file.flush()

    def list_events_after(self, seq: int) -> list[Event]:
        """Return the events after number `seq` that are still in memory, oldest first."""
        return [*takewhile(lambda event: event.seq > seq, reversed(self._events))][::-1]

    def read_earlier_events(self, count: int, is_selected: EventFilter) -> list[Event]:
        """Return the last selected events of the file that are no longer in memory.

        Only for the start of the daemon.
        """
        if self._file is None or len(self._events) != self._events.maxlen:
            return []
        return [e for e in read_selected_events(self._file.path, count, is_selected) if e.seq < self._events[0].seq]

    def subscribe(self, since: int | None = None) -> AsyncGenerator[Event | None, None]:
        """Yield the events after number `since` (None: only new ones), then each new one, without end. When there is
        none, yield None at once and then every IDLE_PERIOD_S, so that the subscriber can do something else.

        A number that does not exist yet is from before the events were lost, so all events follow. A subscriber that
        is too slow gets one event of type `events-skipped` instead of those that are no longer in memory.
        """
        if since is None:
            since = self.last_seq
        return self._yield_events(since if since <= self.last_seq else 0)

    async def _yield_events(self, last_sent: int) -> AsyncGenerator[Event | None, None]:
        wake = asyncio.Event()
        self._subscribers.add(wake)
        try:
            while True:
                wake.clear()
                events = self.list_events_after(last_sent)
                # After 0 means all events that there are, so none is skipped.
                if len(events) == self._events.maxlen and 0 < last_sent < events[0].seq - 1:
                    yield _describe_skipped(last_sent, events[0])
                for event in events:
                    last_sent = event.seq
                    yield event
                if not events:
                    yield None
                    with suppress(asyncio.TimeoutError):
                        await asyncio.wait_for(wake.wait(), IDLE_PERIOD_S)
        finally:
            self._subscribers.discard(wake)


def _describe_skipped(last_sent: int, oldest: Event) -> Event:
    message = f"up to {oldest.seq - last_sent - 1} events, because this subscriber was too slow"
    return Event(oldest.seq - 1, oldest.at, "yrnode", EventType.EVENTS_SKIPPED, Reason.START.value, message)


def build_journal_fields(event: Event) -> dict[str, str]:
    """Return fields to filter the journal by, such as `journalctl YRNODE_TARGET=worker`."""
    fields = {
        "YRNODE_TARGET": event.target,
        "YRNODE_TYPE": event.type.value,
        "YRNODE_REASON": event.reason,
        "YRNODE_INSTANCE": event.instance,
        "YRNODE_GENERATION": str(event.generation or ""),
    }
    return {name: value for name, value in fields.items() if value}
