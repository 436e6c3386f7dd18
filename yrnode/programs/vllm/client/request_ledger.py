"""Divide the rise of an engine's counters between clients and yrnode's tests.

A test that has ended before a sample was requested is subtracted with what its answer has reported. For any other
test, as much as it may have added is held back until a later sample. Example with a test for up to 16 tokens:

    the test                  rise of the tokens   held back   counted for clients
    is in flight              20                   16          4
    was answered, 5 tokens    10                   0           21

A test that ends without an answer is subtracted with nothing.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import takewhile

ROUTER_TESTS_AHEAD = 2
"""A router's test does not keep its period exactly."""
CATCH_UP_FACTOR = 2
"""Requests of clients for one token use up that margin. It returns afterwards, because tests are expected so much
more often."""


@dataclass(frozen=True)
class Counts:
    """Amounts of an engine's counters. A difference is never negative.

    `requests`: those that the engine has finished. Of these, `successes` have not failed in the API server
    afterwards, and `short_requests` were for a single token.
    """

    tokens: float = 0.0
    requests: float = 0.0
    successes: float = 0.0
    short_requests: float = 0.0
    errors: float = 0.0

    def __add__(self, other: Counts) -> Counts:
        return self._combine(other, operator.add)

    def __sub__(self, other: Counts) -> Counts:
        return self._combine(other, lambda own, taken: max(0.0, own - taken))

    def limit_to(self, other: Counts) -> Counts:
        return self._combine(other, min)

    def _combine(self, other: Counts, operation: Callable[[float, float], float]) -> Counts:
        return Counts(*map(operation, vars(self).values(), vars(other).values()))

    @property
    def has_output(self) -> bool:
        return self.tokens > 0 or self.successes > 0


def count_short_requests(number: float) -> Counts:
    return Counts(tokens=number, requests=number, successes=number, short_requests=number)


@dataclass
class LedgerEntry:
    """One test. `arrived_at`: the first sample after it was sent. From then on, the server counts it until it ends.

    `possible_share`: the most that it may have added to the samples so far.
    """

    max_tokens: int
    output: Counts = field(default_factory=Counts)
    possible_share: Counts = field(default_factory=Counts)
    has_ended: bool = False
    arrived_at: float = math.inf
    is_overtaken: bool = False

    def record_response(self, status: int, tokens: int | None = None) -> None:
        """Record what the test has added to the engine's counters.

        `tokens`: those of the answer, if it reports them.
        """
        if status == 200:
            self.output = self._count_answer(self.max_tokens if tokens is None else min(tokens, self.max_tokens))
        elif status == 500:
            # The API server may have failed after the engine has finished.
            self.output = Counts(tokens=self.max_tokens, errors=1)
        elif status > 500 or status == 400:
            # Before vLLM 0.26, the server may count an invalid request as its own error.
            self.output = Counts(errors=1)

    @property
    def possible_output(self) -> Counts:
        return self.output if self.has_ended else self._count_answer(self.max_tokens) + Counts(errors=1)

    def _count_answer(self, tokens: int) -> Counts:
        return Counts(tokens, requests=1, successes=1, short_requests=self.max_tokens == 1)


class RouterTests:
    """A router chooses the engine for its test, so that is recognized by its single token, up to its rate."""

    _per_period = 0
    _period_s = math.inf
    _expected = math.inf
    _has_clients = False

    def set_rate(self, per_period: int, period_s: float) -> None:
        self._per_period = per_period if period_s < math.inf else 0
        self._period_s = period_s

    def recognize(self, short_requests: float, held_back: float, elapsed_s: float) -> Counts:
        """Return the tests among `short_requests`. `held_back`: such requests that the previous sample left open."""
        self._expected = min(self._expected, self._per_period * ROUTER_TESTS_AHEAD + held_back)
        factor = 1 if self._has_clients else CATCH_UP_FACTOR
        self._expected += factor * self._per_period * elapsed_s / self._period_s
        found = min(short_requests, int(self._expected))
        self._expected -= found
        self._has_clients = short_requests > found
        return count_short_requests(found)


@dataclass(frozen=True)
class Shares:
    """What one sample has shown to belong to `clients` and to `tests`, and what is still `held` back."""

    clients: Counts = field(default_factory=Counts)
    tests: Counts = field(default_factory=Counts)
    held: Counts = field(default_factory=Counts)


class RequestLedger:
    """The tests of one engine. `shares`: of the last sample."""

    def __init__(self) -> None:
        self.router = RouterTests()
        self.shares = Shares()
        self._entries: list[LedgerEntry] = []
        self._ended_output = Counts()
        self._uncounted_output = Counts()
        """The part of it that no sample can have included yet."""
        self._just_ended = 0

    @property
    def in_flight(self) -> int:
        return sum(not entry.has_ended for entry in self._entries)

    @property
    def least_at_server(self) -> int:
        """How many tests the present sample of the server's requests includes for certain."""
        return sum(entry.arrived_at < math.inf and not entry.has_ended for entry in self._entries)

    @property
    def most_at_server(self) -> int:
        """How many it may include. The server takes a moment to notice the end of one."""
        return len(self._entries) + self._just_ended

    @contextmanager
    def count(self, max_tokens: int = 1) -> Iterator[LedgerEntry]:
        """Count a request that yrnode sends to the engine, for the duration of the block."""
        entry = LedgerEntry(max_tokens)
        self._entries.append(entry)
        try:
            yield entry
        finally:
            entry.has_ended = True
            for earlier in takewhile(lambda each: each is not entry, self._entries):
                earlier.is_overtaken |= bool(entry.output.successes)

    def mark_arrived(self, now: float) -> None:
        for entry in self._entries:
            entry.arrived_at = min(entry.arrived_at, now)

    def get_longest_wait_s(self, now: float, *, only_answered: bool) -> float:
        """Return the age of the oldest test that has just been answered, or that no later one has overtaken."""
        entries = (
            each for each in self._entries if each.output.successes or not (only_answered or each.is_overtaken)
        )
        return now - min([now, *(entry.arrived_at for entry in entries)])

    def begin_sample(self) -> None:
        """Call this before the metrics are requested. They then include all tests that have ended by now."""
        ended = [entry for entry in self._entries if entry.has_ended]
        for entry in ended:
            self._ended_output += entry.output
            self._uncounted_output += entry.output - entry.possible_share
        self._just_ended = len(ended)
        self._entries = [entry for entry in self._entries if not entry.has_ended]

    def divide_rise(self, rise: Counts, elapsed_s: float) -> Shares:
        """Divide the rise of the counters between clients and tests.

        `rise`, `elapsed_s`: since the previous sample.
        """
        possible = self._bound_open_tests(rise)
        unexplained = self.shares.held + rise - self._ended_output
        short_requests = (unexplained - possible).short_requests
        of_router = self.router.recognize(short_requests, self.shares.held.short_requests, elapsed_s)
        unexplained -= of_router
        held = unexplained.limit_to(possible)
        self.shares = Shares(clients=unexplained - held, tests=self._ended_output + of_router, held=held)
        self._ended_output = Counts()
        self._uncounted_output = Counts()
        return self.shares

    def _bound_open_tests(self, rise: Counts) -> Counts:
        """Return the most that the tests which had not ended before this sample can have added."""
        new = rise - self._uncounted_output
        for entry in self._entries:
            entry.possible_share = (entry.possible_share + new).limit_to(entry.possible_output)
        possible = sum((entry.possible_share for entry in self._entries), Counts())
        # A test that the previous sample has counted as finished would have been answered by now.
        return replace(possible.limit_to(new), tokens=possible.tokens)
