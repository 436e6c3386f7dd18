"""Keep the traffic of this node's engines and relay: in detail for a minute, and in steps for an hour."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace

from yrnode.model.grouping import group_pairs
from yrnode.model.layout import RELAY
from yrnode.model.traffic import STEP_S, STEPS, WINDOW_S, Flow, NodeTraffic, RelayErrors, Traffic, sum_traffic

_NO_FLOW = Flow()
MAX_AGE_S = 25.0
"""An idle engine is read every 10 s. One without a reading for this long has ended, or does not answer."""


@dataclass(frozen=True)
class TrafficSample:
    """`counts`: between two readings, in monotonic seconds. The gauges are those of the second one."""

    since: float
    until: float
    counts: Flow
    running: int = 0
    waiting: int = 0
    cache_usage: float = 0.0

    def count_since(self, begin: float) -> Flow:
        """The share of the counts after that time, if they were spread evenly."""
        if begin <= self.since:
            return self.counts
        return self.counts * ((self.until - begin) / (self.until - self.since))


@dataclass
class TrafficHistory:
    _samples: dict[tuple[str, str], deque[TrafficSample]] = field(default_factory=dict)
    """By group and engine, oldest first."""
    _steps: dict[str, dict[int, Flow]] = field(default_factory=dict)
    """By group and the number of the step, oldest first."""

    def add_sample(self, group: str, engine: str, sample: TrafficSample) -> None:
        samples = self._samples.setdefault((group, engine), deque())
        samples.append(sample)
        while samples[0].until <= sample.until - WINDOW_S:
            samples.popleft()
        steps = self._steps.setdefault(group, {})
        number = int(sample.until // STEP_S)
        steps[number] = steps.get(number, Flow()) + replace(sample.counts, first_tokens={})
        if len(steps) > STEPS + 1:
            del steps[min(steps)]

    def sum_groups(self, now: float) -> dict[str, Traffic]:
        recent = ((group, each) for (group, _), each in self._samples.items() if now - each[-1].until < MAX_AGE_S)
        totals = {group: sum_traffic(map(_compute_rates, found)) for group, found in group_pairs(recent).items()}
        return {group: total for group, total in totals.items() if total}

    def build_report(self, now: float) -> NodeTraffic:
        history = {group: _list_steps(steps, int(now // STEP_S)) for group, steps in self._steps.items()}
        return NodeTraffic(self.sum_groups(now), history)


@dataclass
class RelayErrorHistory:
    """Turns the readings of the relay's error counter into rates."""

    _history: TrafficHistory = field(default_factory=TrafficHistory)
    _count: int = 0
    _read_at: float | None = None

    def add_reading(self, count: int, now: float) -> None:
        """The first reading adds no errors, because an adopted relay may have counted them long ago."""
        if self._read_at is not None and now > self._read_at:
            has_restarted = count < self._count
            errors = count if has_restarted else count - self._count
            self._history.add_sample(RELAY, RELAY, TrafficSample(self._read_at, now, Flow(errors=errors)))
        self._count = count
        self._read_at = now

    def build_report(self, now: float) -> RelayErrors | None:
        report = self._history.build_report(now)
        if RELAY not in report.groups:
            return None
        return RelayErrors(report.groups[RELAY].rates.errors, tuple(errors for _, _, errors in report.history[RELAY]))


def _compute_rates(samples: deque[TrafficSample]) -> Traffic:
    last = samples[-1]
    begin = max(samples[0].since, last.until - WINDOW_S)
    counts = [sample.count_since(begin) for sample in samples if sample.counts != _NO_FLOW]
    rates = sum(counts, _NO_FLOW) * (1 / (last.until - begin)) if counts else _NO_FLOW
    return Traffic(rates, last.running, last.waiting, last.cache_usage)


def _list_steps(steps: dict[int, Flow], present: int) -> tuple[tuple[float, float, float], ...]:
    """The present step is incomplete, and therefore left out."""
    numbers = range(max(min(steps), present - STEPS), present)
    counts = (steps.get(number, Flow()) for number in reversed(numbers))
    return tuple((step.requests / STEP_S, step.tokens / STEP_S, step.errors / STEP_S) for step in counts)
