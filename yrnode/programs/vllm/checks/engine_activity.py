"""Track what is asked of an engine and what it delivers, separately for clients and for yrnode's own tests."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from yrnode.process.process_table import ProcessInfo
from yrnode.programs.vllm.client.engine_metrics import EngineSample
from yrnode.programs.vllm.client.own_requests import OwnRequests
from yrnode.programs.vllm.client.request_ledger import Counts, Shares

BACKLOG_REQUESTS = 2
"""Fewer unfinished requests are no backlog: a single one may be faulty itself."""
SUCCESS_FACTOR = 2
"""For so many stall thresholds after the success of a client's request, clients count as served."""
STEP_FACTOR = 2
"""The next step of a running request may take so many times as long as its last one."""
TEST_STEP_TOKENS = 1500
"""So many prompt tokens of our own tests can meet in one step: those of two cache tests and a round of probes."""
WAIT_FACTOR = 1.5
"""Within so many stall thresholds, the first batch of a copy has ended, and the other nodes have learned of it."""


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

    def add_sample(self, waiting: int, answered_wait_s: float, now: float, tests: int = 0) -> None:
        """Update the wait from a new sample. `answered_wait_s`: the engine's sum of all times to the first token.

        The engine may not count yrnode's `tests` in flight as waiting, so they neither begin nor end a wait.
        """
        explained_s = answered_wait_s - self._answered_wait_s
        self._answered_wait_s = answered_wait_s
        if not waiting:
            self.forget_wait()
        elif self._updated_at is None:
            self._updated_at = now if waiting > tests else None
        elif explained_s > 0:
            self.waited_s = max(0.0, self.waited_s + now - self._updated_at - explained_s)
            self._updated_at = now

    def forget_wait(self) -> None:
        self.waited_s = 0.0
        self._updated_at = None


@dataclass
class EngineActivity:
    """One engine of one instance. Times are seconds of `LoopMonitor.get_time`.

    `client_requests`: in flight, without tests. `missed_canaries`, `lost_retrievals`: consecutive ones without an
    answer in time. `client_errors`: since the last success of a client. `longest_stall_s`: the longest stall that
    ended by itself, over all instances of the component. `is_silent`: the API server has not answered in time.
    `lacks_metrics`: it answers, but without those of the engine, so `sample` may be old. `stepped_at`: when the
    engine last showed that no step blocks it. `group`: all engines of its group on this node, by name.
    """

    instance: str = ""
    engine_processes: list[ProcessInfo] = field(default_factory=list)
    process_stopped: bool = False
    is_asleep: bool = False
    is_silent: bool = False
    sample: EngineSample | None = None
    lacks_metrics: bool = False
    lacks_handoff: bool = False
    """The check `handoff` runs, and has not passed yet."""
    tests: OwnRequests = field(default_factory=OwnRequests)
    group: dict[str, EngineActivity] = field(default_factory=dict, repr=False, compare=False)
    client_requests: int = 0
    missed_canaries: int = 0
    canary_fails: bool = False
    lost_retrievals: int = 0
    longest_stall_s: float = 0.0
    stall_threshold_s: float = 10.0
    stall_limit_s: float = math.inf
    overtaken: OvertakenRequests = field(default_factory=OvertakenRequests)
    worked_at: float = -math.inf
    stepped_at: float = -math.inf
    worked_for_clients_at: float = -math.inf
    loaded_at: float = -math.inf
    """When a long load in the background last advanced."""
    client_success_at: float = -math.inf
    client_errors: float = 0
    first_error_at: float = -math.inf
    last_error_at: float = -math.inf
    engine_error_at: float = -math.inf
    _demand_since: float = math.inf
    _clients_since: float = math.inf
    _backlog_since: float = math.inf
    _read_at: float = math.inf
    _step_s: float = 0.0
    _prompt_token_s: float | None = None
    """The shortest time for each token of an uncached test prompt. Longer times may be those of a queue."""
    _slowest_step_s: float = 0.0
    """The longest time in which tests have waited too, since the engine has last worked for clients."""
    _unexplained_at: float = -math.inf
    """When the counters last rose by more than the answered tests explain."""
    _presumed_work_at: float = -math.inf
    """The time of the last output, while it is still open whether the work was for clients."""
    _has_missed_alone: bool = False
    """One of the missed canaries had no request of a client in front of it."""

    @property
    def may_be_probed(self) -> bool:
        """Whether a test other than the canary can expect an answer."""
        has_fault = self.is_silent or self.process_stopped or self.canary_fails or self.missed_canaries
        return not (self.is_asleep or has_fault)

    @property
    def may_hide_queue(self) -> bool:
        """Whether a test without an answer may only wait in a queue that no metric shows."""
        return self.lacks_metrics and not (self.is_silent or self.process_stopped or self._has_missed_alone)

    def may_be_in_step(self, now: float) -> bool:
        """Whether slow steps, such as the chunks of a long prompt, explain why there is no new work yet.

        The engines of a group step together, so the prompt may be that of another one.
        """
        longest_s = max(engine.get_step_limit_s(now) for engine in (self, *self.group.values()))
        # On a slow device, such as a CPU, our own prompts make a step last as long as the threshold.
        test_step_s = min(TEST_STEP_TOKENS * (self._prompt_token_s or 0.0), self.stall_threshold_s)
        longest_s = max(longest_s, STEP_FACTOR * test_step_s)
        return self.get_stalled_s(now) < min(longest_s, self.stall_limit_s) and not self.process_stopped

    def get_step_limit_s(self, now: float) -> float:
        """Return how long its present step may take, or 0 if that time is over."""
        limit_s = STEP_FACTOR * self._step_s
        return limit_s if now - self.worked_at < limit_s else 0.0

    def are_requests_stuck(self, now: float) -> bool:
        """Whether requests of clients wait while later ones are answered."""
        return self.overtaken.waited_s >= self.stall_threshold_s or self.are_only_tests_answered(now)

    def are_only_tests_answered(self, now: float) -> bool:
        """Whether tests are still answered after the requests of clients have waited for a stall threshold.

        Slow steps do not show that: a request may have just missed one, and has its first token after the next.
        """
        overtaken_s = self.get_requests_stalled_s(now) - self.get_stalled_s(now)
        steps_s = STEP_FACTOR * min(self._slowest_step_s, self.stall_threshold_s)
        return overtaken_s >= self.stall_threshold_s + steps_s

    def record_answer(self, now: float) -> None:
        """Record that a test request has got a valid response."""
        if (stalled_s := self.get_stalled_s(now)) >= self.stall_threshold_s:
            self.longest_stall_s = max(self.longest_stall_s, stalled_s)
        is_same_wait = self.worked_at > max(self.worked_for_clients_at, self._clients_since)
        # A test that the engine has neither answered nor begun may be stuck like the clients.
        step_s = self.tests.ledger.get_longest_wait_s(now, only_answered=True)
        if self.sample and self.sample.running:
            step_s = max(step_s, min(stalled_s, self.tests.ledger.get_longest_wait_s(now, only_answered=False)))
        self._slowest_step_s = max(self._slowest_step_s if is_same_wait else 0.0, step_s)
        self.worked_at = self.stepped_at = now
        self.missed_canaries = 0
        self._has_missed_alone = False

    def record_prompt_time(self, tokens: int, seconds: float) -> None:
        """Record how long the engine has taken for a long test prompt that no cache had."""
        self._prompt_token_s = min(self._prompt_token_s or math.inf, seconds / tokens)

    def record_client_work(self, now: float) -> None:
        self.record_answer(now)
        self.worked_for_clients_at = now

    def record_background_load(self, now: float) -> None:
        """Record that the blocks of a request are loading in the background.

        Later requests overtake the one that is loaded, which is not stuck.
        """
        self.record_client_work(now)
        self.loaded_at = now
        self.overtaken.forget_wait()

    def record_wait(self, now: float) -> None:
        """Record that its step waits for the long copy of another engine, which explains only a stall that has just
        begun.

        Otherwise the copies of a busy group would hide a hung API server or stuck requests again and again.
        """
        recent_s = WAIT_FACTOR * self.stall_threshold_s
        if self.is_silent or self.process_stopped or self.get_stalled_s(now) >= recent_s:
            return
        self.record_answer(now)
        if self.get_requests_stalled_s(now) < recent_s:
            self.worked_for_clients_at = now

    def is_loading(self, now: float) -> bool:
        """Whether a long load advances in the background. Later loads wait behind it."""
        return now - self.loaded_at < self.stall_threshold_s

    def record_demand(self, in_flight: int, unfinished: int, now: float, *, is_known: bool = True) -> None:
        """Record how many requests are open.

        `in_flight`: at the API server. `unfinished`: in the engine, which is done with a request before a slow client
        has read the answer. `is_known`: otherwise both are 0, because the server reports neither.
        """
        ledger = self.tests.ledger
        tests = ledger.in_flight
        has_demand = bool(in_flight or tests or self.missed_canaries or self.is_silent)
        # The server may count a test that has just ended, or lack a new one. So only bounds of the clients are known.
        least = in_flight - ledger.most_at_server
        most = in_flight - ledger.least_at_server
        has_backlog = min(least, unfinished - ledger.most_at_server) >= BACKLOG_REQUESTS
        may_have_backlog = min(most, unfinished) >= BACKLOG_REQUESTS
        self._demand_since = self._update_period(self._demand_since, has_demand, has_demand, now)
        self._clients_since = self._update_period(self._clients_since, least > 0, most > 0, now)
        self._backlog_since = self._update_period(self._backlog_since, has_backlog, may_have_backlog, now)
        still_waiting = min(self.client_requests, most)
        self.client_requests = max(0, still_waiting, in_flight - tests)
        if self.missed_canaries and is_known and most <= 0:
            self._has_missed_alone = True
        ledger.mark_arrived(now)

    def _update_period(self, since: float, begins: bool, continues: bool, now: float) -> float:
        if self.is_asleep or not continues:
            return math.inf
        return min(since, now) if begins else since

    def record_sample(self, sample: EngineSample, now: float) -> None:
        """Record a new sample of the engine. `RequestLedger.begin_sample` must precede the request for it."""
        before = self.sample if self.sample and self.sample.has_metrics == sample.has_metrics else sample
        previous_at = min(self._read_at, now)
        if self.lacks_metrics and sample.has_metrics and before is sample:
            # There is no earlier sample that could show what the engine has done meanwhile.
            self._demand_since = self._clients_since = math.inf
        self.sample = sample
        self.lacks_metrics = not sample.has_metrics
        self._read_at = now
        rise = sample.count_rise_since(before)
        shares = self.tests.ledger.divide_rise(rise, now - previous_at)
        if sample.waiting != before.waiting:
            self.stepped_at = now
        if sample.engine_errors > before.engine_errors:
            self.engine_error_at = now
        if (rise - shares.tests).has_output:
            self._unexplained_at = now
        self._record_output(shares, were_stuck=self.are_only_tests_answered(previous_at))
        if sample.has_computed_since(before):
            self._step_s = self.get_stalled_s(now) if sample.running else 0.0
            self.record_answer(now)
            if self._computes_for_clients(before, sample, rise):
                self.worked_for_clients_at = now
        self._record_outcomes(shares.clients, now, has_lost_answers=rise.successes < rise.requests)

    def _record_output(self, shares: Shares, *, were_stuck: bool) -> None:
        """Record when the engine has last worked for clients.

        Output counts for clients until the answer of a test explains it, but only proof ends their stall.
        """
        if shares.clients.has_output:
            self.worked_for_clients_at = max(self.worked_for_clients_at, self._unexplained_at)
        self._presumed_work_at = self._unexplained_at if shares.held.has_output and not were_stuck else -math.inf

    def _computes_for_clients(self, before: EngineSample, sample: EngineSample, rise: Counts) -> bool:
        """Whether new work was for clients, even if none of its output is theirs."""
        if not rise.tokens and not rise.requests:
            # Hardly any test is long enough for chunks.
            return bool(sample.running or self.client_requests)
        tests = self.tests.ledger.most_at_server
        running = min(before.running, sample.running)
        prompt_grows = running > self.tests.ledger.in_flight and sample.cache_usage > before.cache_usage
        has_queue = sample.has_waiting_reasons and sample.waiting - sample.deferred > tests
        return prompt_grows or (running > 0 and has_queue)

    def _record_outcomes(self, clients: Counts, now: float, *, has_lost_answers: bool) -> None:
        # Long answers are still on their way, so errors beside them are those of other requests.
        is_generating = not has_lost_answers and now - self.worked_for_clients_at < self.stall_threshold_s
        if clients.successes > 0:
            self.client_success_at = self._unexplained_at
            self.client_errors = 0
        elif clients.errors > 0 and not is_generating:
            self.first_error_at = self.first_error_at if self.client_errors else now
            self.client_errors += clients.errors
            self.last_error_at = now
        elif now - self.last_error_at > 2 * self.stall_threshold_s:
            self.client_errors = 0

    def do_clients_succeed(self, at: float) -> bool:
        return at - self.client_success_at < SUCCESS_FACTOR * self.stall_threshold_s

    def get_stalled_s(self, now: float) -> float:
        """Return for how long the engine has had demand, and has done no work."""
        return max(0.0, now - max(self.worked_at, self._demand_since))

    def get_requests_stalled_s(self, now: float) -> float:
        """Return for how long it has had requests of clients, and has worked at most for tests."""
        return max(0.0, now - max(self.worked_for_clients_at, self._presumed_work_at, self._clients_since))

    def get_backlog_s(self, now: float) -> float:
        """Return for how long several requests of clients have been unfinished at all times."""
        return max(0.0, now - self._backlog_since)
