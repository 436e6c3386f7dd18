"""Keep the traffic of this node's engines: in detail for a minute, and in steps for an hour."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from yrnode.model.grouping import group_pairs
from yrnode.model.traffic import MAX_GAP_S, STEP_S, STEPS, WINDOW_S, Flow, NodeTraffic, Traffic, sum_traffic

_NO_FLOW = Flow()
MAX_AGE_S = 25.0
"""An idle engine is read every 10 s. One without a sample for this long has ended, or does not answer."""
MIN_MEASURED_SHARE = 0.8
"""A step is complete if the daemon has run for this share of it."""


@dataclass(frozen=True)
class TrafficSample:
    """The traffic between two engine samples, at times in monotonic seconds. The gauges are those of the second."""

    since: float
    until: float
    counts: Flow
    running: int = 0
    waiting: int = 0
    cache_usage: float = 0.0

    def count_since(self, begin: float) -> Flow:
        """Return the share of the counts after that time, if they were spread evenly."""
        if begin <= self.since:
            return self.counts
        return self.counts * ((self.until - begin) / (self.until - self.since))


@dataclass
class TrafficHistory:
    _samples: dict[tuple[str, str], deque[TrafficSample]] = field(default_factory=dict)
    """The samples of each group and engine, oldest first."""
    _steps: dict[str, dict[int, Flow]] = field(default_factory=dict)
    """The counts by group and by the number of the step."""
    _measured_s: dict[int, float] = field(default_factory=dict)
    """For how long the daemon has run in each step."""
    _observed_at: float | None = None

    def add_sample(self, group: str, engine: str, sample: TrafficSample) -> None:
        samples = self._samples.setdefault((group, engine), deque())
        samples.append(sample)
        while samples[0].until <= sample.until - WINDOW_S:
            samples.popleft()
        steps = self._steps.setdefault(group, {})
        counts = Flow(sample.counts.requests, sample.counts.tokens, sample.counts.errors)
        # After a pause of the daemon, a sample covers several steps. In the last one alone, it would be a peak.
        for number, seconds in split_into_steps(sample.since, sample.until):
            steps[number] = steps.get(number, _NO_FLOW) + counts * (seconds / (sample.until - sample.since))
        while len(steps) > STEPS + 1:
            del steps[min(steps)]

    def observe_groups(self, groups: Collection[str], running: Collection[str | None], now: float) -> None:
        """Record that the daemon runs, which groups the node has, and which of them have a running rank on it."""
        if self._observed_at is not None and now - self._observed_at < MAX_GAP_S:
            for number, seconds in split_into_steps(self._observed_at, now):
                self._measured_s[number] = self._measured_s.get(number, 0.0) + seconds
        self._observed_at = now
        while len(self._measured_s) > STEPS + 1:
            del self._measured_s[min(self._measured_s)]
        self._steps = {group: steps for group, steps in self._steps.items() if group in groups}
        self._samples = {key: samples for key, samples in self._samples.items() if key[0] in groups}
        for (group, engine), samples in self._samples.items():
            last = samples[-1]
            is_shown_busy = last.running or last.waiting or any(sample.counts != _NO_FLOW for sample in samples)
            if group not in running and is_shown_busy and now > last.until:
                self.add_sample(group, engine, TrafficSample(last.until, now, _NO_FLOW))

    def sum_groups(self, now: float) -> dict[str, Traffic]:
        recent = ((group, each) for (group, _), each in self._samples.items() if now - each[-1].until < MAX_AGE_S)
        totals = {group: sum_traffic(map(_compute_rates, found)) for group, found in group_pairs(recent).items()}
        return {group: total for group, total in totals.items() if total}

    def build_report(self, now: float) -> NodeTraffic:
        # The present step is incomplete, and therefore left out.
        present = int(now // STEP_S)
        numbers = range(present - 1, present - 1 - STEPS, -1)
        history = {group: _list_rates(steps, numbers) for group, steps in self._steps.items()}
        least_s = MIN_MEASURED_SHARE * STEP_S
        unmeasured = (age for age, number in enumerate(numbers) if self._measured_s.get(number, 0.0) < least_s)
        return NodeTraffic(self.sum_groups(now), history, unmeasured_steps=tuple(unmeasured) if history else ())


def split_into_steps(since: float, until: float) -> Iterator[tuple[int, float]]:
    """Yield the number of each step of the history that the period touches, and the seconds in it."""
    last = int(until // STEP_S)
    for number in range(max(int(since // STEP_S), last - STEPS), last + 1):
        if (seconds := min(until, (number + 1) * STEP_S) - max(since, number * STEP_S)) > 0:
            yield number, seconds


def _list_rates(steps: dict[int, Flow], numbers: range) -> tuple[tuple[float, float, float], ...]:
    first = min(steps, default=numbers[0] + 1)
    counts = (steps.get(number, _NO_FLOW) for number in numbers if number >= first)
    return tuple((each.requests / STEP_S, each.tokens / STEP_S, each.errors / STEP_S) for each in counts)


def _compute_rates(samples: deque[TrafficSample]) -> Traffic:
    last = samples[-1]
    begin = max(samples[0].since, last.until - WINDOW_S)
    counts = [sample.count_since(begin) for sample in samples if sample.counts != _NO_FLOW]
    rates = sum(counts, _NO_FLOW) * (1 / (last.until - begin)) if counts else _NO_FLOW
    return Traffic(rates, last.running, last.waiting, last.cache_usage)
