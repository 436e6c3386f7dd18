"""Read the weights into the page cache while a group stops and its interpreters start. No decision waits for this.

Each model has one task. It runs `read_ahead_helper.py` for a few seconds at a time, each time with a new budget.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, cast

from yrnode.features.read_ahead.weight_uses import DueStart, WeightUse, list_weight_uses
from yrnode.model.limits import DAY_S
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import Account, WeightSource
from yrnode.node import background
from yrnode.node.daemon.daemon_feature import DaemonFeature, FeatureContext
from yrnode.process.paths import list_directory, parse_mounts, read_text
from yrnode.process.python_command import build_script_command
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.base.preflight.file_systems import LOCAL, get_file_system
from yrnode.programs.datasystem.worker_memory import read_budget
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT
from yrnode.telemetry.gauges import MetricFamilies
from yrnode.util import threads

if TYPE_CHECKING:
    from yrnode.interface.status import StatusJson, WeightsJson

HELPER = Path(__file__).with_name("read_ahead_helper.py")
MOUNTS_FILE = Path("/proc/self/mountinfo")
PERIOD_S = 1.0
READ_DURATION_S = 3.0
MEASURE_PERIOD_S = 60.0
_POOL = threads.ThreadPool()
"""The daemon's exit waits for the common pool, but not for this one."""


@dataclass(frozen=True)
class WeightStatus:
    """How much of a model is in the page cache.

    `resident_bytes`: None if the kernel does not report it. `limit_bytes`: how much the last start could read ahead,
    None before the first one.
    """

    size_bytes: int = 0
    resident_bytes: int | None = None
    limit_bytes: int | None = None
    is_reading: bool = False
    error: str = ""


@dataclass
class ModelProgress:
    """The state of reading one model ahead.

    `handled_starts` and `started_at` are as of the beginning of the last `task`.
    """

    status: WeightStatus = field(default_factory=WeightStatus)
    task: asyncio.Task[None] | None = None
    handled_starts: frozenset[DueStart] = frozenset()
    started_at: float = 0.0


class ReadAhead(DaemonFeature):
    name = "read-ahead status"
    gauges: ClassVar = {
        "weights_bytes": ("group", "Size of the weight files that the group loads on this node."),
        "weights_resident_bytes": (
            "group",
            "Size of the group's weights in this node's page cache, estimated by sampling.",
        ),
    }

    def __init__(self, context: FeatureContext) -> None:
        self.weights: Mapping[str, WeightStatus] = {}
        """By group."""
        self._node_state = context.state
        self._uses: Mapping[WeightSource, WeightUse] = {}
        self._models: dict[WeightSource, ModelProgress] = {}
        self._task = background.start_periodic_task("read-ahead", self._follow_groups, PERIOD_S)

    async def _follow_groups(self) -> None:
        now = time.monotonic()
        self._uses = list_weight_uses(self._node_state.create_snapshot(now))
        for source in self._models.keys() - self._uses.keys():
            if task := self._models.pop(source).task:
                task.cancel()
        for source, use in self._uses.items():
            model = self._models.setdefault(source, ModelProgress())
            is_due = use.due_starts != model.handled_starts or now - model.started_at >= MEASURE_PERIOD_S
            if model.task is None or (model.task.done() and is_due):
                should_read = bool(use.due_starts - model.handled_starts)
                model.handled_starts = use.due_starts
                model.started_at = now
                update = self._update_model(source, model, should_read)
                model.task = background.start_once(f"read-ahead of {source.path}", update)
        self.weights = {
            group: status
            for source, use in self._uses.items()
            if (status := self._models[source].status).size_bytes or status.error
            for group in use.groups
        }

    async def _update_model(self, source: WeightSource, model: ModelProgress, should_read: bool) -> None:
        """Measure first: the size of the model determines its part of the budget."""
        loop = asyncio.get_running_loop()
        if should_read and source.needs_local_disk:
            should_read = await loop.run_in_executor(_POOL, is_on_local_disk, Path(source.path))
        position = 0
        limit = 0
        while True:
            arguments = source, self._uses[source].account, position, limit
            status, position = await loop.run_in_executor(_POOL, run_helper, *arguments)
            model.status = replace(status, limit_bytes=model.status.limit_bytes)
            if status.error or not should_read or not self._uses[source].due_starts:
                return
            budget = await loop.run_in_executor(_POOL, read_budget, self._node_state.components.get(WORKER_COMPONENT))
            others = (self._models[s].status for s, use in self._uses.items() if s != source and use.due_starts)
            limit = max(0, min(status.size_bytes, budget - sum(other.limit_bytes or 0 for other in others)))
            model.status = replace(status, limit_bytes=limit, is_reading=position < limit)
            if position >= limit:
                return

    def set_metrics(self, families: MetricFamilies, snapshot: Snapshot) -> None:
        for group, weights in self.weights.items():
            if weights.resident_bytes is not None:
                families.set("weights_bytes", weights.size_bytes, group)
                families.set("weights_resident_bytes", weights.resident_bytes, group)

    def add_status(self, status: StatusJson) -> None:
        for group in self.weights.keys() & status["groups"].keys():
            status["groups"][group]["weights"] = cast("WeightsJson", asdict(self.weights[group]))

    async def close(self) -> None:
        """Stop following the starts. A helper that still runs ends by itself."""
        await background.cancel_tasks(self._task, *(r.task for r in self._models.values() if r.task))


def is_on_local_disk(model: Path) -> bool:
    """Whether the model is on a local disk, and also the files to which its directory links."""
    mounts = parse_mounts(read_text(MOUNTS_FILE))

    def is_local(path: Path) -> bool:
        return get_file_system(path, mounts).startswith(LOCAL)

    return is_local(model) and all(is_local(model / name) for name in list_directory(model))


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


FEATURE = ReadAhead
