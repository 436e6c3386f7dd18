"""The availability in the daemon: its recorder and its route."""

from __future__ import annotations

import math
import time
from typing import Annotated, ClassVar

from aiohttp import web

from yrnode.api.routes import LIMITS, NODE, QueryLanguage, QueryNumber, create_localized_response, parse_number
from yrnode.explain.incidents.overview import Overview
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.features.availability.history_store import HistoryStore
from yrnode.features.availability.recorder import SYNC_PERIOD_S, AvailabilityRecorder
from yrnode.features.availability.response import DEFAULT_WINDOW_S, build_availability
from yrnode.interface.doc import Doc
from yrnode.model.http_route import Route
from yrnode.model.layout import RELAY
from yrnode.model.snapshot import Snapshot
from yrnode.node import background
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureContext


class AvailabilityFeature(DaemonFeature):
    name = "availability record"

    def __init__(self, context: FeatureContext) -> None:
        history = HistoryStore(context.store, context.keys.availability)
        publish_downtimes = context.registrar.publish_downtimes
        self.recorder = AvailabilityRecorder(context.state, history, context.state_dir, publish_downtimes)
        self._task = background.start_periodic_task("availability", self.recorder.synchronize, SYNC_PERIOD_S)

    def observe(self, overview: Overview, snapshot: Snapshot) -> None:
        self.recorder.add_observation(observe_serving(overview, snapshot), snapshot)

    async def close(self) -> None:
        await background.cancel_tasks(self._task)
        await self.recorder.close()

    async def _get_availability(self, request: web.Request) -> web.Response:
        node = request.app[NODE]
        await self.recorder.refresh()
        snapshot = node.create_snapshot()
        has_relays = snapshot.router_layout.is_relay or RELAY in snapshot.names.component_nodes
        reports = await node.collect_traffic() if has_relays else {}

        def build_response() -> web.Response:
            now = time.time()
            until = min(parse_number(request, "until", math.ceil(now)), now)
            since = parse_number(request, "since", max(0, int(until) - DEFAULT_WINDOW_S))
            is_synced = node.create_snapshot().cluster_synced
            timeline = self.recorder.build_timeline()
            return create_localized_response(
                request,
                build_availability(
                    node.identity.cluster, timeline, since, until, is_synced=is_synced, reports=reports
                ),
            )

        return await request.app[LIMITS].run_in_turn(build_response)

    routes: ClassVar = {
        "GET /availability": Route(
            "when the cluster did not serve or was reduced, and why",
            _get_availability,
            "availability.AvailabilityJson",
            {
                "since": Annotated[
                    QueryNumber, Doc("the window's start, as Unix time (default: 7 days before the end)")
                ],
                "until": Annotated[QueryNumber, Doc("the window's end, as Unix time (default: now)")],
                "lang": QueryLanguage,
            },
        )
    }


FEATURE = AvailabilityFeature
