"""Make the datasystem worker connect again as soon as this node reaches etcd after an outage."""

from __future__ import annotations

import asyncio
import logging

from yrnode.node.runner.component_runner import Runners
from yrnode.process.stalled_connections import end_stalled_connections
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT

log = logging.getLogger("yrnode.node")


async def reconnect_after_outages(runners: Runners, outage_ended: asyncio.Event) -> None:
    while await outage_ended.wait():
        outage_ended.clear()
        worker = runners.get(WORKER_COMPONENT)
        watcher = worker.instance.main_watcher if worker and worker.instance else None
        if watcher is not None and (count := await asyncio.to_thread(end_stalled_connections, watcher.process)):
            log.info(
                "%s: ended %d connections that the outage had stalled; it connects again", WORKER_COMPONENT, count
            )
