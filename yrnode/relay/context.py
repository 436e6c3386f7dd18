"""The state that all requests in one process of the relay share, and the report that the daemon gets from it."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter, defaultdict, deque
from collections.abc import Coroutine
from dataclasses import dataclass, field
from http import HTTPStatus

import aiohttp
from aiohttp import web
from msgspec.structs import replace

from yrnode.relay.balancer import Balancer
from yrnode.relay.body_budget import BodyBudget
from yrnode.relay.client import RelayClient
from yrnode.relay.errors import RelayError
from yrnode.relay.fair_queue import FairQueue
from yrnode.relay.keep_alive import KeepAlive
from yrnode.relay.permits import Permits
from yrnode.relay.protocol.latencies import LatencyTotals, name_model
from yrnode.relay.protocol.messages import NO_ROUTER, NODE_HEADER, BlockedRequest, RelayReport, RelaySettings
from yrnode.relay.protocol.request_record import COMPLETED, REFUSED, REJECTED, RequestRecord
from yrnode.relay.protocol.sample import RecordSampler
from yrnode.relay.protocol.saturation import LIMITS_BY_CODE, RelaySaturation
from yrnode.relay.protocol.tls import RenewableContext
from yrnode.relay.protocol.token_usage import NO_COUNTS, UsageTotals, count_usage, counts_as_lost
from yrnode.relay.quarantine import Quarantine, QuarantineState
from yrnode.relay.rank_answers import RankAnswers
from yrnode.relay.rank_choice import Target
from yrnode.relay.request_log import RequestLog
from yrnode.relay.request_trace import RequestTrace, get_trace, is_test_request
from yrnode.relay.retry_budget import RetryBudget
from yrnode.relay.running_requests import CancelRequest, describe_running
from yrnode.relay.saved_messages import SavedCounts
from yrnode.relay.state_updates import StateUpdates

MAX_BLOCKED_REQUESTS = 16


@dataclass
class RelayContext:
    settings: RelaySettings
    quarantine: Quarantine
    balancer: Balancer
    queue: FairQueue
    http: aiohttp.ClientSession
    counts: SavedCounts
    updates: StateUpdates = field(default_factory=StateUpdates)
    blocked_requests: deque[tuple[float, BlockedRequest]] = field(
        default_factory=lambda: deque(maxlen=MAX_BLOCKED_REQUESTS)
    )
    waiting: defaultdict[str, set[object]] = field(default_factory=lambda: defaultdict(set))
    """The waits of the requests that have failed and have made no progress since, by model."""
    overloaded_until: float = 0.0
    refusals: Counter[str] = field(default_factory=lambda: Counter(dict.fromkeys(LIMITS_BY_CODE, 0)))
    """The number of refused requests by error code.

    The codes of limits begin at 0, because Prometheus would miss the first increase of a new counter.
    """
    saturation: RelaySaturation = field(default_factory=RelaySaturation)
    answers: RankAnswers = field(default_factory=RankAnswers)
    latencies: LatencyTotals = field(default_factory=LatencyTotals)
    usage: UsageTotals = field(default_factory=UsageTotals)
    sampler: RecordSampler = field(default_factory=RecordSampler)
    running: dict[RequestTrace, CancelRequest] = field(default_factory=dict)
    """The inference requests whose records have not ended."""
    tls: RenewableContext = field(default_factory=lambda: RenewableContext(ssl.PROTOCOL_TLS_SERVER))
    log: RequestLog = field(init=False)
    keep_alive: KeepAlive = field(init=False)
    bodies: BodyBudget = field(init=False)
    budget: RetryBudget = field(init=False)
    comparison_budgets: defaultdict[tuple[str, int, str], RetryBudget] = field(init=False)
    """The budget for comparisons, for each group, status and kind of a rejection."""
    permits: Permits = field(init=False)
    _background: set[asyncio.Task[None]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.log = RequestLog(self.settings)
        self.keep_alive = KeepAlive(lambda: self.balancer.table.cors_rules)
        self.bodies = BodyBudget(self.settings)
        self.budget = RetryBudget(self.settings.processes, time.monotonic())
        self.comparison_budgets = defaultdict(lambda: RetryBudget(self.settings.processes, time.monotonic()))
        self.permits = Permits(self.settings, self.quarantine)

    def run_in_background(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start a task that goes on after its client has left."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    def refuse_if_blocked(self, client: RelayClient) -> None:
        """Raise RelayError if this relay or another one has blocked the request as a poison request."""
        state = self.updates.state
        own_state = self.quarantine.get_state(client.fingerprint)
        if own_state is QuarantineState.BLOCKED or (state and client.fingerprint in state["refused"]):
            reason = "it has crashed the engine repeatedly"
        elif own_state is QuarantineState.HUNG and not client.writes:
            reason = "a rank has hung with it twice, and it may be the cause; change it, or send it later"
        else:
            return
        raise RelayError(422, "deadly_request", f"request {client.short_id} is refused: {reason}")

    def continue_search(self, client: RelayClient, target: Target, status: int) -> bool:
        """Return whether to try another rank, because this one lacks the stored response that the request needs.

        The rank is recorded as searched.
        """
        demand = client.demand
        if status != HTTPStatus.NOT_FOUND or not demand.needs_stored_response:
            return False
        client.demand = replace(demand, searched_ranks=demand.searched_ranks | {target})
        next_target = self.balancer.choose(client.demand, client.access)
        return next_target is not None and next_target not in client.demand.searched_ranks

    def record_refusal(self, request: web.Request, error: RelayError) -> None:
        """Record a request that is refused on arrival."""
        get_trace(request).record_end(REFUSED, error.status, error.code)

    def record_acceptance(self, trace: RequestTrace) -> None:
        """Add an admitted request to the ledger, as far as it is known."""
        if not trace.is_routine:
            trace.is_accepted = True
            record = trace.copy_record() if trace.reveals_key else trace.record
            self.log.add_open(id(trace), record, name_model(record.model, self.balancer.table.models.values()))

    def finish_record(self, request: web.Request) -> None:
        """Complete the record of an ended request, and add it to the logs, the counters and the daemon's sample."""
        trace = get_trace(request)
        self.running.pop(trace, None)
        record = trace.finish(has_stages=self.balancer.table.has_stages)
        if not trace.is_routine:
            self._account_for(trace)
        elif record.code:
            self.log.print_failure(record)
        if is_test_request(request):
            return
        self._count_outcome(record)
        if record.is_inference or _is_from_client(request):
            self.latencies.add(record, self.balancer.table.models.values())
            self.sampler.add(record)

    def _account_for(self, trace: RequestTrace) -> None:
        record = trace.record
        model = name_model(record.model, self.balancer.table.models.values())
        is_lost = _is_lost(record)
        counts: tuple[int, ...] = (*NO_COUNTS, 1) if is_lost else ()
        if trace.uses_tokens:
            usage = count_usage(record)
            self.usage.add(record.key_name, model, usage)
            counts = (*usage, int(is_lost))
        self.log.add(id(trace), record, model, counts)

    def _count_outcome(self, record: RequestRecord) -> None:
        """Increment the counters of `RelayCounts`. A health check that finds no router is not a refusal."""
        if record.outcome == REFUSED and record.code != NO_ROUTER:
            self.counts.add("refused")
            self.refusals[record.code] += 1
            self.saturation.record_refusal(record.code, time.monotonic())
        elif _is_lost(record):
            self.counts.add("lost")
        elif record.is_inference and record.outcome in (COMPLETED, REJECTED):
            self.counts.add("answered")
            if record.was_delayed:
                self.counts.add("delayed")
            if record.was_resumed:
                self.counts.add("resumed")

    def add_totals(self, report: RelayReport) -> None:
        """Continue the counters of a process that has ended, so that the relay's metrics do not fall."""
        for name in self.counts.read():
            self.counts.add(name, report["counts"].get(name, 0))
        self.refusals.update(report["refusals"])
        self.latencies.add_report(report["latencies"])
        self.usage.add_report(report["usage"])

    def reset_totals(self) -> None:
        self.counts.clear()
        self.refusals.clear()
        self.latencies = LatencyTotals()
        self.usage = UsageTotals()

    def build_report(self, keys_digest: str, replacements: int) -> RelayReport:
        oldest = time.monotonic() - self.settings.refuse_for
        waiting = sum(map(len, self.waiting.values()))
        return {
            "counts": {**self.counts.read(), "waiting": waiting, "queued": self.queue.length},
            "is_overloaded": time.monotonic() < self.overloaded_until,
            "has_certificate": self.tls.has_certificate,
            "reached_limits": self.saturation.list_reached_limits(time.monotonic()),
            "buffered_bytes": self.bodies.used_bytes,
            "reported_at": time.monotonic(),
            "cpu_s": time.process_time(),
            "refusals": self.refusals,
            "busiest_clients": self.queue.list_busiest_clients(),
            "longest_waits": self.queue.list_longest_waits(),
            "dropped_lines": self.log.report_drops(),
            "convictions": [found for at, found in self.blocked_requests if at > oldest],
            "samples": self.sampler.take_samples(),
            "running": describe_running(self.running),
            "latencies": self.latencies.build_report(),
            "usage": self.usage.build_report(),
            "keys_digest": keys_digest,
            "replacements": replacements,
        }


def _is_lost(record: RequestRecord) -> bool:
    """Whether a request counts as lost. One for the background does not, which only its body shows."""
    return counts_as_lost(record.method, record.api, record.outcome) and (record.is_inference or not record.size)


def _is_from_client(request: web.Request) -> bool:
    """Return whether this is a POST of a client, and not a health check or a request of a daemon."""
    return request.method == "POST" and NODE_HEADER not in request.headers
