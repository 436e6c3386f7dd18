"""What the checks of ranks share, and their base classes."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from yrnode.config.router import Router
from yrnode.explain.status.cache_stats import CacheCounts, CacheHistory
from yrnode.explain.status.traffic_history import TrafficHistory
from yrnode.model.check_params import EnginesParams, PromptParams
from yrnode.model.check_result import CheckResult, unknown
from yrnode.model.message import Message
from yrnode.programs.base.checks.check_context import Check, CheckSubject
from yrnode.programs.base.checks.http import send_request
from yrnode.programs.vllm.checks.answer_records import AnswerRecords
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.client.cache_counters import read_cache_counts
from yrnode.programs.vllm.client.completion import ModelServer, create_server
from yrnode.programs.vllm.client.engine_metrics import READ_ERRORS, EngineSample, read_engines
from yrnode.programs.vllm.client.own_requests import GroupTurns, OwnRequests, create_turns
from yrnode.util.timing import run_with_timeout

READ_TIMEOUT_S = 4.0
"""Metrics that do not come must not use up the time of a test."""


@dataclass
class RankContext:
    """What the checks of a node's ranks know together. The argument of a `Callable` is the name of a group."""

    activities: defaultdict[str, dict[str, EngineActivity]] = field(default_factory=lambda: defaultdict(dict))
    """The activities by group and engine."""
    turns: defaultdict[str, GroupTurns] = field(default_factory=lambda: defaultdict(create_turns))
    """The turns of each group, which the owners of its engines share."""
    owners: dict[str, OwnRequests] = field(default_factory=dict)
    """The owner of each server with a single engine, by URL."""
    answer_records: AnswerRecords = field(default_factory=AnswerRecords)
    cache_history: CacheHistory = field(default_factory=CacheHistory)
    traffic: TrafficHistory = field(default_factory=TrafficHistory)
    find_router: Callable[[str], Router | None] = lambda _: None
    """The one in front of it."""
    describe_other_unready_nodes: Callable[[str], str] = lambda _: ""
    """Empty if its ranks are ready on all nodes. Otherwise idle ranks get no canary: after the death of one vLLM
    rank, the next request kills the others."""
    is_held_up_by_other_node: Callable[[str], bool] = lambda _: False
    """Its ranks wait for a long load or save that advances there."""
    get_longest_stall_s: Callable[[str], float] = lambda _: 0.0
    """Returns the group's longest stall, from its record."""
    list_group_urls: Callable[[str], Sequence[str]] = lambda _: ()
    """Lists the URLs of the group's servers on all nodes."""
    list_prefill_servers: Callable[[str], Sequence[ModelServer]] = lambda _: ()
    """Lists the servers through which a rank of this decode group can be tested now."""
    list_handoff_peers: Callable[[str], Sequence[ModelServer]] = lambda _: ()
    """The ready ones of the other role with which the relay would connect it."""
    list_servers: Callable[[str], Sequence[ModelServer]] = lambda _: ()
    """Lists the group's servers that a router would use."""
    is_group_ready: Callable[[str], bool] = lambda _: True
    """It has become ready on all nodes."""
    is_on_trial: Callable[[str], bool] = lambda _: False
    """Its revision is not the good one yet."""
    has_served: Callable[[str], bool] = lambda _: True
    """It has been ready with its present settings."""
    may_lack_plugins: Callable[[], bool] = lambda: False
    """The cluster file accepts ranks without yrnode's plug-ins."""
    has_sleeping_rank: Callable[[str], bool] = lambda _: False
    """On any node."""
    find_probe_request: Callable[[str], float] = lambda _: -math.inf
    """When the collapse or recovery of another group has last required a round of probes of its ranks."""

    def get_activity(self, component: str, instance: str) -> EngineActivity:
        """Return the activity of this instance. A new instance keeps only the longest stall of the previous one."""
        group = component.rpartition("/")[0]
        engines = self.activities[group]
        activity = engines.get(component)
        if activity is None or activity.instance != instance:
            longest_stall_s = activity.longest_stall_s if activity else 0.0
            tests = OwnRequests(self.turns[group])
            activity = EngineActivity(instance, tests=tests, group=engines, longest_stall_s=longest_stall_s)
            engines[component] = activity
        return activity

    def attach_owners(self, servers: Sequence[ModelServer]) -> list[ModelServer]:
        """Return the servers so that those of this node count a request as a test."""
        return [replace(server, owner=self.owners.get(server.url)) for server in servers]


class RankCheck(Check):
    params: EnginesParams

    @cached_property
    def shared(self) -> RankContext:
        return self.context.get_shared(RankContext)

    def get_activity(self, subject: CheckSubject) -> EngineActivity:
        return self.get_engine_activity(subject, self.params.get("rank"))

    def get_engine_activity(self, subject: CheckSubject, engine: int | None) -> EngineActivity:
        """Return the activity of one engine. `engine`: its data-parallel rank, or None for the whole server."""
        return self.shared.get_activity(_name_engine(subject, engine), subject.instance)

    def list_engines(self, subject: CheckSubject) -> list[EngineActivity]:
        return [self.get_engine_activity(subject, rank) for rank in self.params.get("ranks") or (None,)]

    def get_engine_name(self, subject: CheckSubject) -> str:
        return _name_engine(subject, self.params.get("rank"))


def _name_engine(subject: CheckSubject, engine: int | None) -> str:
    return subject.component if engine is None else f"{subject.component} engine {engine}"


class PromptCheck(RankCheck):
    """Sends requests as a client does, and repeats its last result in between."""

    params: PromptParams
    _last = unknown(Message("no request sent yet", "尚未发送请求"))
    _sent_at = -math.inf

    @cached_property
    def server(self) -> ModelServer:
        return create_server(self.params)

    async def read_counts(self) -> CacheCounts | None:
        request = read_cache_counts(self.context.http, self.server.url, self.server.ranks)
        try:
            return await run_with_timeout(request, READ_TIMEOUT_S)
        except READ_ERRORS:
            return None

    def attach_owner(self, activity: EngineActivity) -> ModelServer:
        """Return the server so that a request to it counts as a test of this instance."""
        self.server.owner = activity.tests
        return self.server

    async def require_room(self, activity: EngineActivity, text: str) -> None:
        """Call this just before a long prompt is sent. Raises NoRoom."""
        try:
            [sample] = await read_engines(self.context.http, self.server.url, self.server.ranks, READ_TIMEOUT_S)
        except READ_ERRORS:
            sample = EngineSample()
        are_stuck = activity.are_requests_stuck(self.get_time())
        activity.tests.admit_long_prompt(text, sample, clients=activity.client_requests, are_stuck=are_stuck)

    def list_prefill_servers(self, subject: CheckSubject) -> list[ModelServer]:
        """List the prefill servers through which this decode rank can be tested now.

        Its tests use the handoff only after the proof, so that a faulty hook is neither taken for a fault of the
        rank, nor ends it again and again.
        """
        is_proved = subject.is_ready and not self.get_engine_activity(subject, None).lacks_handoff
        servers = self.shared.list_prefill_servers(self.params["group"])
        return [replace(server, hands_off=server.hands_off and is_proved) for server in servers]

    def may_send_proof(self, subject: CheckSubject) -> bool:
        is_incomplete = subject.is_ready and self.shared.describe_other_unready_nodes(self.params["group"])
        return self.get_activity(subject).may_be_probed and not is_incomplete

    async def is_alive(self, server: ModelServer | None = None) -> bool:
        """Whether the server, by default that of this rank, responds at /health."""
        with contextlib.suppress(*READ_ERRORS):
            request = send_request(self.context.http, "GET", f"{(server or self.server).url}/health")
            status, _ = await run_with_timeout(request, READ_TIMEOUT_S)
            return status == 200
        return False

    def is_due(self, period_s: float) -> bool:
        return self.get_time() - self._sent_at >= period_s

    def save_result(self, result: CheckResult) -> CheckResult:
        self._last = result
        self._sent_at = self.get_time()
        return result
