"""The drills in the daemon: one route for each fault."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, ClassVar

from aiohttp import web

from yrnode.api.request_types import DRILLS, ControlRequest
from yrnode.api.socket_peer import identify_requester
from yrnode.features.drill.fault_injector import DAEMON_KILL, FaultInjector
from yrnode.model.http_route import Route
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureContext

if TYPE_CHECKING:
    from yrnode.interface.control import DrillImpactJson


async def _inject_fault(
    feature: DrillFeature, request: web.Request, body: ControlRequest, *, drill: str
) -> DrillImpactJson:
    requester = await identify_requester(request)
    answer = await feature.injector.inject_fault(drill, body.target, requester, body.reason, body.dry_run)
    if drill == DAEMON_KILL:
        # The next daemon must find the event.
        await asyncio.to_thread(feature.events.flush)
    return answer


class DrillFeature(DaemonFeature):
    name = "drill"
    routes: ClassVar = {
        f"POST /control/drill-{drill}": Route(
            "inject the fault; `daemon-kill` only records its event",
            partial(_inject_fault, drill=drill),
            "control.DrillImpactJson",
            body=ControlRequest,
        )
        for drill in DRILLS
    }

    def __init__(self, context: FeatureContext) -> None:
        self.events = context.events
        self.injector = FaultInjector(context.state, context.events, lambda name: context.runners[name].instance)

    async def close(self) -> None:
        self.injector.cancel()


FEATURE = DrillFeature
