"""Read the use of limited resources from time to time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace

from yrnode.explain.incidents import low_resources
from yrnode.model.facts import ComponentView
from yrnode.model.lifecycle import RUNNING
from yrnode.model.resources import ResourceUse
from yrnode.node.reporting.resource_samples import read_resources
from yrnode.node.state import NodeState
from yrnode.process.control_group import ControlGroup

MIN_PERIOD_S = 5.0
MAX_PERIOD_S = 60.0
CPU_SHARE = 0.002
"""Between these limits, the period is so long that the samples take this share of one core."""


async def monitor_resources(state: NodeState, control_group: ControlGroup) -> None:
    period_s = MIN_PERIOD_S
    while True:
        await asyncio.sleep(period_s)
        views = state.components.values()
        instances = [view for view in views if view.pid and view.state in RUNNING and view.exit_cause is None]
        uses, cpu_s = await asyncio.to_thread(_take_timed_sample, instances, control_group)
        record_uses(state, uses)
        period_s = min(max(cpu_s / CPU_SHARE, MIN_PERIOD_S), MAX_PERIOD_S)


def _take_timed_sample(instances: Sequence[ComponentView], group: ControlGroup) -> tuple[list[ResourceUse], float]:
    began_s = time.thread_time()
    return read_resources(instances, group), time.thread_time() - began_s


def record_uses(state: NodeState, uses: Sequence[ResourceUse]) -> None:
    redacted = (replace(use, holder=state.redact(use.holder), note=state.redact(use.note)) for use in uses)
    state.resources = low_resources.mark_low(redacted, state.resources, time.monotonic())
