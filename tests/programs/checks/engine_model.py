"""A seeded model of an engine that knows whose requests it computes, and of the daemon that reads its metrics.

Requests, answers and pages take time on their way, so a sample may or may not include a test that ends beside it.
"""

import contextlib
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from random import Random

from yrnode.model.traffic import Flow
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.checks.traffic_meter import TrafficMeter
from yrnode.programs.vllm.client.engine_metrics import EngineSample

TICKS_PER_S = 10
SAMPLE_TICKS = 2 * TICKS_PER_S
ROUTER_PERIOD_S = 8
TEST_TIMEOUT_TICKS = 10 * TICKS_PER_S
MAX_DELAY_TICKS = 5


@dataclass(eq=False)
class Request:
    """`sender`: client, test or router. `tokens`: of its whole answer. `chunks`: steps before its first token."""

    sender: str
    max_tokens: int = 1
    tokens: int = 1
    chunks: int = 0
    generated: int = 0
    on_answer: object = lambda: None


@dataclass
class EngineModel:
    """`true`: by sender and unit. `shown`: yrnode's figures. `stuck`: requests of clients that wait for a transfer.
    `doubles`: the router sends each request twice, first for one token."""

    random: Random
    seats: int = 32
    step_ticks: int = 1
    routers: int = 0
    doubles: bool = False
    stuck: int = 0
    hangs: bool = False
    is_read: bool = True
    tick: int = 0
    worked_for_clients_at: float = 0.0
    queue: list = field(default_factory=list)
    true: Counter = field(default_factory=Counter)
    shown: Flow = field(default_factory=Flow)
    activity: EngineActivity = field(default_factory=EngineActivity)

    def __post_init__(self):
        self._counters = Counter(tokens=1, flops=1, successes=1, short_requests=1)
        self._gauges = {}
        self._events = defaultdict(list)
        self._meter = TrafficMeter()
        self.activity.tests.ledger.router.set_rate(self.routers * (1 + self.doubles), ROUTER_PERIOD_S)

    @property
    def now(self):
        return self.tick / TICKS_PER_S

    def run(self, seconds, clients_per_s=0.0, tests_per_s=0.0, check=lambda: None):
        """`check` is called after each sample."""
        for _ in range(seconds * TICKS_PER_S):
            self.tick += 1
            if self.random.random() < clients_per_s / TICKS_PER_S:
                self._route(Request("client", 64, self.random.randint(2, 12), self.random.randint(0, 2)))
            if self.random.random() < tests_per_s / TICKS_PER_S:
                self.send_test()
            if self.tick % (ROUTER_PERIOD_S * TICKS_PER_S) == 0:
                for _ in range(self.routers):
                    self._delay(lambda: self._route(Request("router")))
            if self.tick % SAMPLE_TICKS == 0 and self.is_read:
                self._read(check)
            if self.tick % self.step_ticks == 0 and not self.hangs:
                self._step()
            for event in self._events.pop(self.tick, ()):
                event()

    def _delay(self, event):
        self._events[self.tick + self.random.randint(1, MAX_DELAY_TICKS)].append(event)

    def _route(self, request):
        first = Request("router", on_answer=lambda: self.queue.append(request))
        self.queue.append(first if self.doubles else request)

    def send_test(self):
        max_tokens = self.random.choice((1, 1, 2, 4, 16))
        request = Request("test", max_tokens, self.random.randint(1, max_tokens))
        sending = contextlib.ExitStack()
        entry = sending.enter_context(self.activity.tests.ledger.count(max_tokens))

        def receive():
            entry.record_response(200, request.tokens)
            sending.close()
            self.activity.record_answer(self.now)

        def withdraw():
            if request in self.queue:
                self.queue.remove(request)
                sending.close()

        request.on_answer = receive
        self._delay(lambda: self.queue.append(request))
        self._events[self.tick + TEST_TIMEOUT_TICKS].append(withdraw)

    def _step(self):
        for request in self.queue[: self.seats]:
            self._counters.update(flops=1)
            if request.sender == "client":
                self.worked_for_clients_at = self.now
            if request.chunks:
                request.chunks -= 1
                self._counters.update(cache_usage=0.0001)
                continue
            request.generated += 1
            self.true[request.sender, "tokens"] += 1
            self._counters.update(tokens=1)
            if request.generated == request.tokens:
                self.queue.remove(request)
                self.true[request.sender, "requests"] += 1
                self._counters.update(successes=1, short_requests=request.max_tokens == 1)
                self._delay(request.on_answer)
        running = min(self.seats, len(self.queue))
        waiting = len(self.queue) - running + self.stuck
        self._gauges = {"running": running, "waiting": waiting, "deferred": self.stuck}

    def _read(self, check):
        def render():
            page = EngineSample(True, has_waiting_reasons=True, **self._counters, **self._gauges)
            load = len(self.queue) + self.stuck
            self._delay(lambda: receive(page, load))

        def receive(page, load):
            self.activity.record_sample(page, self.now)
            self.activity.record_demand(load, page.unfinished, self.now)
            if sample := self._meter.measure(self.activity, Flow(), self.now, is_sent_twice=self.doubles):
                self.shown += sample.counts
            check()

        self.activity.tests.ledger.begin_sample()
        self._delay(render)
