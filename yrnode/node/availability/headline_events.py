"""Emit an event for each change of the headline."""

from __future__ import annotations

from yrnode.explain.incidents.headline import Headline, ServingState, describe_headline
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.telemetry.events import EventLog

TARGET = "service"


class HeadlineEvents:
    """A change is another state, or another condition of a part."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._outline: object = None

    def emit_change(self, headline: Headline) -> None:
        outline = headline.state, {name: part.condition for name, part in headline.parts.items()}
        # A new daemon has not read etcd yet, which changes nothing for users.
        is_unread = self._outline is None and headline.state is ServingState.UNKNOWN
        if outline != self._outline and not is_unread:
            self._outline = outline
            reason = Reason.READY if headline.state is ServingState.SERVING else Reason.CHECK_WARNING
            self._events.emit(TARGET, EventType.HEADLINE_CHANGED, Cause(reason, describe_headline(headline)))
