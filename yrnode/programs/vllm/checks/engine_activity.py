"""Track what is asked of an engine and what it delivers, separately for clients and for yrnode's own tests."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from yrnode.model.traffic import Flow
from yrnode.process.process_table import ProcessInfo

if TYPE_CHECKING:
    from yrnode.programs.vllm.client.engine_metrics import EngineReading

BACKLOG_REQUESTS = 2
"""Fewer unfinished requests are no backlog: a single one may be faulty itself."""
SUCCESS_FACTOR = 2
"""For so many stall thresholds after the success of a client's request, clients count as served."""
READINGS_AFTER_TEST = 2
"""The first reading after a test may have been requested before its end."""


@dataclass
class _Test:
    """What one of yrnode's own requests may still add to the counters, and in how many more readings.

    `has_arrived`: it was sent before the previous reading of the load, so the server counts it until it ends.
    """

    tokens: float
    outcomes: float = 1
    readings: float = math.inf
    has_arrived: bool = False
    is_short: bool = False


@dataclass
class OvertakenRequests:
    """Finds a request of one engine that waits while later ones get their first token, as after a lost KV transfer.

    vLLM reports how many requests wait, but not since when, and a busy engine always has some. It also reports how
    long the answered ones have waited. Example: for 70 s there was always a waiting request, and those that were
    answered in this time have waited for 2 s in total. So one that is not answered has waited for at least 68 s. In a
    queue that is only long, the answered requests account for all of the time.

    `waited_s`: the least age of the oldest waiting request, when another one was last answered.
    """

    waited_s: float = 0.0
    _updated_at: float | None = None
    _answered_wait_s: float = 0.0

    def add_reading(self, waiting: int, answered_wait_s: float, now: float, tests: int = 0) -> None:
        """`answered_wait_s`: the engine's sum of all times to the first token.

        The engine may not count yrnode's `tests` in flight as waiting, so they neither begin nor end a wait.
        """
        explained_s = answered_wait_s - self._answered_wait_s
        self._answered_wait_s = answered_wait_s
        if not waiting:
            self.waited_s = 0.0
            self._updated_at = None
        elif self._updated_at is None:
            self._updated_at = now if waiting > tests else None
        elif explained_s > 0:
            self.waited_s = max(0.0, self.waited_s + now - self._updated_at - explained_s)
            self._updated_at = now


@dataclass
class EngineActivity:
    """One engine of one instance. Times are seconds of `LoopMonitor.get_time`.

    `client_requests`: in flight, without tests. `missed_canaries`, `lost_retrievals`: consecutive ones without an
    answer in time. `client_errors`: since the last success of a client. `longest_stall_s`: the longest stall that
    ended by itself, over all instances of the component. `is_silent`: the API server has not answered in time.
    `router_period_s`: of the router's test, if that reaches this engine. `rise`: of the counters at the last
    reading, without this node's tests, of which `short_tests` were for a single token. `stepped_at`: when the engine
    last showed that no step blocks it.
    """

    instance: str = ""
    engine_processes: list[ProcessInfo] = field(default_factory=list)
    process_stopped: bool = False
    is_asleep: bool = False
    is_silent: bool = False
    reading: EngineReading | None = None
    rise: Flow = field(default_factory=Flow)
    short_tests: int = 0
    client_requests: int = 0
    missed_canaries: int = 0
    canary_fails: bool = False
    lost_retrievals: int = 0
    longest_stall_s: float = 0.0
    stall_threshold_s: float = 10.0
    router_period_s: float = math.inf
    overtaken: OvertakenRequests = field(default_factory=OvertakenRequests)
    worked_at: float = -math.inf
    stepped_at: float = -math.inf
    worked_for_clients_at: float = -math.inf
    client_success_at: float = -math.inf
    client_errors: float = 0
    first_error_at: float = -math.inf
    last_error_at: float = -math.inf
    engine_error_at: float = -math.inf
    _demand_since: float = math.inf
    _clients_since: float = math.inf
    _backlog_since: float = math.inf
    _read_at: float = -math.inf
    _router_test_at: float = -math.inf
    _tests: list[_Test] = field(default_factory=list)

    @property
    def tests_in_flight(self) -> int:
        return sum(test.readings == math.inf for test in self._tests)

    @property
    def may_be_probed(self) -> bool:
        """Whether a test other than the canary can expect an answer."""
        has_fault = self.is_silent or self.process_stopped or self.canary_fails or self.missed_canaries
        return not (self.is_asleep or has_fault)

    @contextmanager
    def count_test(self, max_tokens: int = 1) -> Iterator[None]:
        """Encloses each request that yrnode sends to the engine, so that it is not taken for that of a client."""
        test = _Test(max_tokens, is_short=max_tokens == 1)
        # Without readings, nothing else would remove the ended ones.
        self._tests = [*(t for t in self._tests if self.reading or t.readings == math.inf), test]
        try:
            yield
        finally:
            test.readings = READINGS_AFTER_TEST

    def record_answer(self, now: float) -> None:
        """A test request has got a valid answer."""
        if (stalled_s := self.get_stalled_s(now)) >= self.stall_threshold_s:
            self.longest_stall_s = max(self.longest_stall_s, stalled_s)
        self.worked_at = self.stepped_at = now
        self.missed_canaries = 0

    def record_client_work(self, now: float) -> None:
        self.record_answer(now)
        self.worked_for_clients_at = now

    def record_demand(self, in_flight: int, unfinished: int, now: float) -> None:
        """`in_flight`: at the API server. `unfinished`: in the engine, which is done with a request before a slow
        client has read the answer."""
        tests = self.tests_in_flight
        has_demand = bool(in_flight or tests or self.missed_canaries or self.is_silent)
        # The server may count a test that has just ended, or lack a new one. So only bounds of the clients are known.
        least = in_flight - len(self._tests)
        most = in_flight - sum(test.has_arrived and test.readings == math.inf for test in self._tests)
        has_backlog = min(least, unfinished - len(self._tests)) >= BACKLOG_REQUESTS
        may_have_backlog = min(most, unfinished) >= BACKLOG_REQUESTS
        self._demand_since = self._update_period(self._demand_since, has_demand, has_demand, now)
        self._clients_since = self._update_period(self._clients_since, least > 0, most > 0, now)
        self._backlog_since = self._update_period(self._backlog_since, has_backlog, may_have_backlog, now)
        still_waiting = min(self.client_requests, most)
        self.client_requests = max(still_waiting, in_flight - tests)
        for test in self._tests:
            test.has_arrived = True

    def _update_period(self, since: float, begins: bool, continues: bool, now: float) -> float:
        if self.is_asleep or not continues:
            return math.inf
        return min(since, now) if begins else since

    def record_reading(self, reading: EngineReading, now: float) -> None:
        before = self.reading or reading
        self.reading = reading
        tokens = reading.tokens - before.tokens
        successes = reading.successes - before.successes
        # The API server may fail after the engine has finished.
        lost = 0.0 if reading.answers is None else max(0.0, successes - (reading.answers - (before.answers or 0)))
        successes -= lost
        has_output = reading.tokens > before.tokens or reading.successes > before.successes
        # Hardly any test is long enough for chunks, so work without output is that of a client, even beside a test.
        is_chunk = not has_output and all(test.readings == math.inf for test in self._tests)
        tokens, successes, errors = self._subtract_tests(tokens, successes, reading.errors - before.errors)
        self.rise = Flow(successes + lost, tokens, errors)
        if self._is_router_test(tokens, successes, now):
            tokens = 0
            successes = 0
            self._router_test_at = now
        self._read_at = now
        if reading.waiting != before.waiting:
            self.stepped_at = now
        if reading.engine_errors > before.engine_errors:
            self.engine_error_at = now
        if reading.has_computed_since(before):
            is_for_clients = tokens > 0 or successes > 0 or is_chunk
            (self.record_client_work if is_for_clients else self.record_answer)(now)
        # Long answers are still on their way, so errors beside them are those of other requests.
        is_generating = not lost and now - self.worked_for_clients_at < self.stall_threshold_s
        if successes > 0:
            self.client_success_at = now
            self.client_errors = 0
        elif errors > 0 and not is_generating:
            self.first_error_at = self.first_error_at if self.client_errors else now
            self.client_errors = self.client_errors + errors
            self.last_error_at = now
        elif now - self.last_error_at > 2 * self.stall_threshold_s:
            self.client_errors = 0

    def _subtract_tests(self, tokens: float, successes: float, errors: float) -> tuple[float, float, float]:
        short = [test for test in self._tests if test.is_short and test.outcomes]
        # The shares that expire first are used first.
        for test in sorted(self._tests, key=lambda test: test.readings):
            tokens, test.tokens = _cancel_out(tokens, test.tokens)
            successes, test.outcomes = _cancel_out(successes, test.outcomes)
            errors, test.outcomes = _cancel_out(errors, test.outcomes)
            test.readings -= 1
        self.short_tests = sum(not test.outcomes for test in short)
        self._tests = [test for test in self._tests if test.readings]
        return tokens, successes, errors

    def _is_router_test(self, tokens: float, successes: float, now: float) -> bool:
        """Another node may send it, so it is recognized by its single token and its rate."""
        if now - self._router_test_at < self.router_period_s / 2 or self.router_period_s == math.inf:
            return False
        return 0 < successes <= 1 + (now - self._read_at) / self.router_period_s and tokens <= successes

    def do_clients_succeed(self, at: float) -> bool:
        return at - self.client_success_at < SUCCESS_FACTOR * self.stall_threshold_s

    def get_stalled_s(self, now: float) -> float:
        """For how long the engine has had demand, and has done no work."""
        return max(0.0, now - max(self.worked_at, self._demand_since))

    def get_requests_stalled_s(self, now: float) -> float:
        """For how long it has had requests of clients, and has worked at most for tests."""
        return max(0.0, now - max(self.worked_for_clients_at, self._clients_since))

    def get_backlog_s(self, now: float) -> float:
        """For how long several requests of clients have been unfinished at all times."""
        return max(0.0, now - self._backlog_since)


def _cancel_out(rise: float, share: float) -> tuple[float, float]:
    """Return what remains of a counter's rise, and of the share in it that a test may have."""
    common = max(0.0, min(rise, share))
    return rise - common, share - common
