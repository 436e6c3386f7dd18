"""Read the weights into the page cache while a group stops and its interpreters start. No decision waits for this.

Each model has one task. It runs `read_ahead_helper.py` for a few seconds at a time, each time with a new budget.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from yrnode.model.limits import DAY_S
from yrnode.model.spec import Account
from yrnode.model.weights import WeightSource, WeightStatus
from yrnode.node import background
from yrnode.node.state import NodeState
from yrnode.policy.ranks.read_ahead import DueStart, WeightUse, list_weight_uses
from yrnode.process.python_command import build_script_command
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.datasystem.worker_memory import read_budget
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT
from yrnode.util import threads

HELPER = Path(__file__).with_name("read_ahead_helper.py")
PERIOD_S = 1.0
READ_DURATION_S = 3.0
MEASURE_PERIOD_S = 60.0
_POOL = threads.ThreadPool()
"""The daemon's exit waits for the common pool, but not for this one."""


@dataclass
class ModelReading:
    """The state of reading one model ahead.

    `handled_starts` and `started_at` are as of the beginning of the last `task`.
    """

    status: WeightStatus = field(default_factory=WeightStatus)
    task: asyncio.Task[None] | None = None
    handled_starts: frozenset[DueStart] = frozenset()
    started_at: float = 0.0


class ReadAhead:
    def __init__(self, node_state: NodeState) -> None:
        self._node_state = node_state
        self._uses: Mapping[WeightSource, WeightUse] = {}
        self._readings: dict[WeightSource, ModelReading] = {}
        self._task = background.start_periodic_task("read-ahead", self._follow_groups, PERIOD_S)

    async def _follow_groups(self) -> None:
        now = time.monotonic()
        self._uses = list_weight_uses(self._node_state.create_snapshot(now))
        for source in self._readings.keys() - self._uses.keys():
            if task := self._readings.pop(source).task:
                task.cancel()
        for source, use in self._uses.items():
            reading = self._readings.setdefault(source, ModelReading())
            is_due = use.due_starts != reading.handled_starts or now - reading.started_at >= MEASURE_PERIOD_S
            if reading.task is None or (reading.task.done() and is_due):
                should_read = bool(use.due_starts - reading.handled_starts)
                reading.handled_starts = use.due_starts
                reading.started_at = now
                update = self._update_model(source, reading, should_read)
                reading.task = background.start_once(f"read-ahead of {source.path}", update)
        self._node_state.weights = {
            group: status
            for source, use in self._uses.items()
            if (status := self._readings[source].status).size_bytes or status.error
            for group in use.groups
        }

    async def _update_model(self, source: WeightSource, reading: ModelReading, should_read: bool) -> None:
        """Measure first: the size of the model determines its part of the budget."""
        loop = asyncio.get_running_loop()
        position = 0
        limit = 0
        while True:
            arguments = source, self._uses[source].account, position, limit
            status, position = await loop.run_in_executor(_POOL, run_helper, *arguments)
            reading.status = replace(status, limit_bytes=reading.status.limit_bytes)
            if status.error or not should_read or not self._uses[source].due_starts:
                return
            budget = await loop.run_in_executor(_POOL, read_budget, self._node_state.components.get(WORKER_COMPONENT))
            others = (self._readings[s].status for s, use in self._uses.items() if s != source and use.due_starts)
            limit = max(0, min(status.size_bytes, budget - sum(other.limit_bytes or 0 for other in others)))
            reading.status = replace(status, limit_bytes=limit, is_reading=position < limit)
            if position >= limit:
                return

    async def close(self) -> None:
        """Stop following the starts. A helper that still runs ends by itself."""
        await background.cancel_tasks(self._task, *(r.task for r in self._readings.values() if r.task))


def run_helper(source: WeightSource, account: Account | None, position: int, limit: int) -> tuple[WeightStatus, int]:
    """Return the status and the next position. Blocks for as long as the model's mount does."""
    if account is not None and account.uid < 0:
        return WeightStatus(error=f"this host has no user {account.name}"), position
    ids = (account.uid, account.gid, *account.groups) if account else ()
    arguments = json.dumps([source.path, source.load_format, ids, position, limit, READ_DURATION_S])
    result = run_command(build_script_command(HELPER, arguments), timeout_s=DAY_S)
    match json.loads(result.output or "null"):
        case [size, resident, next_position]:
            return WeightStatus(size, resident), next_position
        case error:
            return WeightStatus(error=error or result.error or "no result"), position
