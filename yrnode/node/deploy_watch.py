"""Observe whether `yrnode deploy` holds its lease on this host, and whether it has left an image to replace."""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from dataclasses import replace

from yrnode.config.own_image import read_image_stage
from yrnode.config.paths import INSTALL_DIR
from yrnode.model.facts import ExpiredStop
from yrnode.node.state import NodeState
from yrnode.process.lock import try_lock
from yrnode.process.paths import open_fd

PERIOD_S = 2.0


async def observe_deployment(state: NodeState) -> None:
    # A stop that arrives after the probe may belong to a new lease.
    stops = state.deploy_stops
    is_expired = bool(stops) and not await asyncio.to_thread(is_lease_held)
    stage = await asyncio.to_thread(read_image_stage, state.revisions.own_image_id)
    now = time.monotonic()
    since = {node: stop.since for node, stop in state.expired_stops.items()}
    expired = {node: ExpiredStop(stop, since.get(node, now)) for node, stop in stops.items()} if is_expired else {}
    if (expired, stage) != (state.expired_stops, state.revisions.image_stage):
        state.expired_stops = expired
        state.revisions = replace(state.revisions, image_stage=stage)
        state.wake.set()


def is_lease_held() -> bool:
    """Whether the agent of `deploy` has locked the installation, which the container shares with its host."""
    with open_fd(INSTALL_DIR, os.O_RDONLY) as fd:
        return not try_lock(fd, fcntl.LOCK_SH)
