"""What a check receives, and the base class of all checks."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import aiohttp

from yrnode.checks.loop_monitor import LoopMonitor
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.model.check_result import CheckResult, CheckStatus, unknown
from yrnode.model.redaction import Redactor
from yrnode.model.remedy import ServiceRoute
from yrnode.model.spec import CheckSpec
from yrnode.programs.vllm.checks.answer_records import AnswerRecords
from yrnode.programs.vllm.checks.engine_activity import EngineActivities, EngineActivity
from yrnode.store.etcd import Store
from yrnode.store.etcd_member import EtcdMemberClient
from yrnode.threads import Lane

if TYPE_CHECKING:
    from yrnode.programs.vllm.client.completion import ModelServer


@dataclass(frozen=True)
class CheckTarget:
    """The instance that is probed. `pid` is None until its main process is known.

    `engine`: the data-parallel rank of one engine, where one server has several. `is_ready`: its startup checks have
    passed.
    """

    component: str
    instance: str
    pid: int | None
    engine: int | None = None
    is_ready: bool = True

    @property
    def activity_key(self) -> str:
        return self.component if self.engine is None else f"{self.component} engine {self.engine}"


@dataclass(frozen=True)
class CheckContext:
    """What all checks of a node share.

    `get_etcd_available_s`: for how many seconds etcd has been available without interruption.
    `describe_other_unready_nodes(group)`: empty if the group's ranks are ready on all nodes. Otherwise idle ranks get
    no canary: after the death of one vLLM rank, the next request kills the others.
    `get_longest_stall_s(group)`: from the group record.
    `list_group_urls(group)`: of its servers on all nodes.
    `list_prefill_servers(group)`: those through which a rank of the decode group can be tested now.
    `list_servers(group)`: those that a router would use. `is_group_ready(group)`: it has become ready on all nodes.
    `is_on_trial(group)`: its revision is not the good one yet. `has_sleeping_rank(group)`: on any node.
    `get_route`: what a request through this node's router can reach.
    `local_store` and `member_client` reach this node's own etcd member; None if it has none.
    """

    http: aiohttp.ClientSession
    store: Store
    get_etcd_available_s: Callable[[], float]
    loop_monitor: LoopMonitor = field(default_factory=LoopMonitor)
    activities: EngineActivities = field(default_factory=EngineActivities)
    describe_other_unready_nodes: Callable[[str], str] = lambda _: ""
    get_longest_stall_s: Callable[[str], float] = lambda _: 0.0
    list_group_urls: Callable[[str], Sequence[str]] = lambda _: ()
    list_prefill_servers: Callable[[str], Sequence[ModelServer]] = lambda _: ()
    list_servers: Callable[[str], Sequence[ModelServer]] = lambda _: ()
    is_group_ready: Callable[[str], bool] = lambda _: True
    is_on_trial: Callable[[str], bool] = lambda _: False
    has_sleeping_rank: Callable[[str], bool] = lambda _: False
    answer_records: AnswerRecords = field(default_factory=AnswerRecords)
    get_route: Callable[[], ServiceRoute | None] = lambda: None
    local_store: Store | None = None
    member_client: EtcdMemberClient | None = None
    cache_history: CacheHistory = field(default_factory=CacheHistory)
    redact: Callable[[str], str] = field(default_factory=Redactor)


class Check(ABC):
    """The caller limits the time of `run`. A check that raises counts as unknown, one that times out as failed."""

    helper_pid: int | None = None
    """The helper process that sends the requests, if the check has one."""

    def __init__(self, spec: CheckSpec, context: CheckContext) -> None:
        self.spec = spec
        self.params = spec.params
        self.context = context
        self.lane = Lane()
        """For every use of a file: probes that time out then block one thread, not one each."""

    async def run(self, target: CheckTarget) -> CheckResult:
        """Probe the target. A failure is unknown while the daemon's event loop is stalled."""
        self.context.loop_monitor.start()
        started_at = time.monotonic()
        result = await self.probe(target)
        stalled_s = self.context.loop_monitor.get_stalled_s(started_at)
        if result.status is CheckStatus.FAIL and stalled_s:
            return unknown(f"event loop stalled for {stalled_s:.1f} s; result discarded: {result.detail}")
        return result

    @abstractmethod
    async def probe(self, target: CheckTarget) -> CheckResult: ...

    async def close(self) -> None:  # noqa: B027
        """Release what the check holds, by default nothing."""

    def get_time(self) -> float:
        return self.context.loop_monitor.get_time()

    def get_activity(self, target: CheckTarget) -> EngineActivity:
        return self.context.activities.get_activity(target.activity_key, target.instance)
