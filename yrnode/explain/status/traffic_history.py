"""Keep the traffic of this node's engines and relay: in detail for a minute, and in steps for an hour."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace

from yrnode.model.grouping import group_pairs
from yrnode.model.traffic import STEP_S, STEPS, WINDOW_S, Flow, NodeTraffic, Traffic, sum_traffic

_NO_FLOW = Flow()
MAX_AGE_S = 25.0
"""An idle engine is read every 10 s. One without a reading for this long has ended, or does not answer."""


@dataclass(frozen=True)
class TrafficSample:
    """The traffic between two readings, whose times are monotonic seconds. The gauges are those of the second one."""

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
    keeps_first_tokens: bool = False
    """Whether the steps have them too."""
    _samples: dict[tuple[str, str], deque[TrafficSample]] = field(default_factory=dict)
    """The samples of each group and engine, oldest first."""
    _steps: dict[str, dict[int, Flow]] = field(default_factory=dict)
    """The counts by group and by the number of the step, oldest first."""

    def add_sample(self, group: str, engine: str, sample: TrafficSample) -> None:
        samples = self._samples.setdefault((group, engine), deque())
        samples.append(sample)
        while samples[0].until <= sample.until - WINDOW_S:
            samples.popleft()
        steps = self._steps.setdefault(group, {})
        number = int(sample.until // STEP_S)
        counts = sample.counts if self.keeps_first_tokens else replace(sample.counts, first_tokens={})
        steps[number] = steps.get(number, Flow()) + counts
        if len(steps) > STEPS + 1:
            del steps[min(steps)]

    def sum_groups(self, now: float) -> dict[str, Traffic]:
        recent = ((group, each) for (group, _), each in self._samples.items() if now - each[-1].until < MAX_AGE_S)
        totals = {group: sum_traffic(map(_compute_rates, found)) for group, found in group_pairs(recent).items()}
        return {group: total for group, total in totals.items() if total}

    def list_steps(self, group: str, now: float) -> tuple[Flow, ...]:
        """List the rates of each step, newest first. The present step is incomplete, and therefore left out."""
        steps = self._steps[group]
        present = int(now // STEP_S)
        numbers = range(max(min(steps), present - STEPS), present)
        return tuple(steps.get(number, _NO_FLOW) * (1 / STEP_S) for number in reversed(numbers))

    def build_report(self, now: float) -> NodeTraffic:
        history = {
            group: tuple((step.requests, step.tokens, step.errors) for step in self.list_steps(group, now))
            for group in self._steps
        }
        return NodeTraffic(self.sum_groups(now), history)


def _compute_rates(samples: deque[TrafficSample]) -> Traffic:
    last = samples[-1]
    begin = max(samples[0].since, last.until - WINDOW_S)
    counts = [sample.count_since(begin) for sample in samples if sample.counts != _NO_FLOW]
    rates = sum(counts, _NO_FLOW) * (1 / (last.until - begin)) if counts else _NO_FLOW
    return Traffic(rates, last.running, last.waiting, last.cache_usage)
