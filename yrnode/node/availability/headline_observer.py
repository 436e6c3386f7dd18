"""Follow the headline: as events, and as the availability."""

from __future__ import annotations

import math

from yrnode.explain.availability.journal import CUT_OFF, Observation
from yrnode.explain.availability.observation import observe_serving
from yrnode.explain.incidents.headline import Headline, ServingState, describe_headline
from yrnode.explain.incidents.overview import build_overview
from yrnode.model.availability import ServingLevel
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.availability.recorder import PERIOD_S, AvailabilityRecorder
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.telemetry.events import EventLog

TARGET = "service"


class HeadlineObserver:
    def __init__(self, events: EventLog, recorder: AvailabilityRecorder) -> None:
        self.recorder = recorder
        self._events = events
        self._outline: object = None
        self._cut_off_at = -math.inf
        self._task = background.start_periodic_task("availability", recorder.synchronize, PERIOD_S)

    def record_headline(self, snapshot: Snapshot) -> None:
        """Called on each reconcile."""
        overview = build_overview(snapshot)
        self._emit_change(overview.headline)
        observation = observe_serving(overview, snapshot)
        if observation.cause == CUT_OFF:
            self._cut_off_at = snapshot.now
        elif observation.level is ServingLevel.NOT_SERVING and snapshot.now - self._cut_off_at < LEASE_TTL_S:
            # After a cut, the other nodes register again one after another.
            observation = Observation(ServingLevel.UNKNOWN, cause=CUT_OFF)
        self.recorder.add_observation(observation, snapshot)

    def _emit_change(self, headline: Headline) -> None:
        """A change is another state, or another condition of a part."""
        outline = headline.state, {name: part.condition for name, part in headline.parts.items()}
        # A new daemon has not read etcd yet, which changes nothing for users.
        is_unread = self._outline is None and headline.state is ServingState.UNKNOWN
        if outline != self._outline and not is_unread:
            self._outline = outline
            reason = Reason.READY if headline.state is ServingState.SERVING else Reason.CHECK_WARNING
            self._events.emit(TARGET, EventType.HEADLINE_CHANGED, Cause(reason, describe_headline(headline)))

    async def close(self) -> None:
        await background.cancel_tasks(self._task)
        await self.recorder.close()
