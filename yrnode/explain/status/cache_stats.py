"""Hit rates of the prefix caches, in a time window and since the rank's start, and what they mean.

vLLM counts tokens. It looks up only those in the external cache that the local one does not have, so the share that
both save together is (local hits + external hits) / local queries. Without prefix caching there are no local
queries, and all tokens are looked up in the external cache.
"""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum

from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature
from yrnode.model.lifecycle import PAST_STARTUP, ComponentState
from yrnode.model.snapshot import Snapshot

DEFAULT_WINDOW_S = 60.0
MIN_WINDOW_S = 10.0
"""The counters of an idle rank are read this often."""
MAX_WINDOW_S = 900.0
SAMPLE_PERIOD_S = 3.0
"""Between saved samples. The latest one is always kept."""
MAX_SAMPLES = int(MAX_WINDOW_S / SAMPLE_PERIOD_S) + 2
COLD_S = 600.0
"""A worker that has run for less may still be empty."""
MIN_TOKENS = 128
"""One block on Ascend. The external cache may not be used for fewer tokens."""
MIN_HIT_RATE = 0.01
_CLOCK_TICKS_PER_S = 100.0
"""The value is the same on every Linux that yrnode runs on."""


@dataclass(frozen=True, slots=True)
class CacheCounts:
    """Tokens that were looked up and found in the local cache, and in the external cache."""

    local_queries: float = 0.0
    local_hits: float = 0.0
    external_queries: float = 0.0
    external_hits: float = 0.0

    def __add__(self, other: CacheCounts) -> CacheCounts:
        return CacheCounts(*map(operator.add, _get_values(self), _get_values(other)))

    def subtract(self, earlier: CacheCounts) -> CacheCounts | None:
        """Return the increase, or None if a counter has decreased, which means that it was reset."""
        increase = CacheCounts(*map(operator.sub, _get_values(self), _get_values(earlier)))
        return increase if min(_get_values(increase)) >= 0 else None

    @property
    def queries(self) -> float:
        """The tokens that were looked up in any cache."""
        return max(self.local_queries, self.local_hits + self.external_queries)

    @property
    def local_hit_rate(self) -> float | None:
        return _compute_share(self.local_hits, self.local_queries)

    @property
    def external_hit_rate(self) -> float | None:
        return _compute_share(self.external_hits, self.external_queries)

    @property
    def effective_hit_rate(self) -> float | None:
        """The share of tokens that one of the caches had."""
        return _compute_share(self.local_hits + self.external_hits, self.queries)


_get_values = operator.attrgetter("local_queries", "local_hits", "external_queries", "external_hits")


def sum_counts(counts: Iterable[CacheCounts]) -> CacheCounts:
    return sum(counts, CacheCounts())


def _compute_share(hits: float, queries: float) -> float | None:
    # The counters are not read at exactly the same time, and a decode rank also counts tokens of prefill ranks.
    return None if queries <= 0 else min(1.0, max(0.0, hits / queries))


@dataclass(frozen=True, slots=True)
class CacheSample:
    """The counters at one moment, in monotonic seconds."""

    at: float
    counts: CacheCounts


class RankCacheHistory:
    """Samples of one rank's present process, enough for the longest window."""

    def __init__(self) -> None:
        self._process: object = None
        self.samples: deque[CacheSample] = deque(maxlen=MAX_SAMPLES)
        """Oldest first."""

    def add_sample(self, process: object, counts: CacheCounts, now: float) -> None:
        """Add a sample of the rank's counters.

        `process`: any value that identifies the rank's process. The counters of another one begin at 0.
        """
        samples = self.samples
        if samples and (process != self._process or counts.subtract(samples[-1].counts) is None):
            samples.clear()
        self._process = process
        if len(samples) > 1 and samples[-1].at - samples[-2].at < SAMPLE_PERIOD_S:
            samples.pop()
        samples.append(CacheSample(now, counts))

    @property
    def latest(self) -> CacheSample | None:
        return self.samples[-1] if self.samples else None

    def count_window(self, window_s: float, now: float) -> tuple[CacheCounts, float] | None:
        """Return the tokens within the window, and the seconds that the samples cover, or None without recent
        samples."""
        if len(self.samples) < 2 or now - self.samples[-1].at >= window_s:
            return None
        latest = self.samples[-1]
        older = (sample for sample in reversed(self.samples) if sample.at <= now - window_s)
        first = next(older, self.samples[0])
        counts = latest.counts.subtract(first.counts)
        return None if counts is None else (counts, latest.at - first.at)


@dataclass
class CacheHistory:
    """The samples of this node's ranks."""

    ranks: dict[str, RankCacheHistory] = field(default_factory=dict)

    def add_sample(self, rank: str, process: object, counts: CacheCounts, now: float) -> None:
        self.ranks.setdefault(rank, RankCacheHistory()).add_sample(process, counts, now)


class CacheUse(str, Enum):
    """How a rank has used its caches within a window."""

    NO_DATA = "no-data"  # no recent samples
    IDLE = "idle"  # too few tokens
    NOT_CONFIGURED = "not-configured"  # the rank reads from no external cache
    WORKER_NOT_READY = "worker-not-ready"  # the external cache is not available
    CONNECTOR_INACTIVE = "connector-inactive"  # missing tokens are not looked up in the external cache
    LOCAL_ONLY = "local-only"  # the local cache had all tokens
    COLD = "cold"  # no hits yet, because the worker has just started
    NO_HITS = "no-hits"  # no hits, although the worker has run for long
    HITS = "hits"
    FAILING = "failing"  # lookups, loads or saves fail, or the circuit breaker is open


CACHE_PROBLEMS = (CacheUse.WORKER_NOT_READY, CacheUse.CONNECTOR_INACTIVE, CacheUse.FAILING)


class BreakerState(str, Enum):
    CLOSED = "closed"  # the rank uses the external cache
    OPEN = "open"  # it serves without the cache until a probe succeeds
    MISSING = "missing"  # it should have a circuit breaker, but has none that works


def classify_breaker(report: BreakerReport) -> BreakerState:
    if report.defect:
        return BreakerState.MISSING
    return BreakerState.OPEN if report.is_open else BreakerState.CLOSED


def classify_cache_use(window: CacheCounts | None, external: bool, worker_s: float | None) -> CacheUse:
    """Return what the counts of a time window show about the rank's use of the external cache.

    `external`: the rank reads from an external cache. `worker_s`: how long its worker has run; None if not ready.
    """
    if window is None:
        return CacheUse.NO_DATA
    if window.queries <= 0:
        return CacheUse.IDLE
    if not external:
        return CacheUse.NOT_CONFIGURED
    if worker_s is None:
        return CacheUse.WORKER_NOT_READY
    if window.external_queries <= 0:
        if window.local_queries - window.local_hits >= MIN_TOKENS:
            return CacheUse.CONNECTOR_INACTIVE
        return CacheUse.LOCAL_ONLY if window.local_hits > 0 else CacheUse.IDLE
    if (window.external_hit_rate or 0.0) >= MIN_HIT_RATE:
        return CacheUse.HITS
    if window.external_queries < MIN_TOKENS:
        return CacheUse.IDLE
    return CacheUse.COLD if worker_s < COLD_S else CacheUse.NO_HITS


@dataclass(frozen=True)
class CacheStats:
    """One rank's caches at one moment.

    `window`: counts within the window, if known. `sampled_s`: how much of it the samples cover. `age_s`: of the
    latest.
    """

    rank: str
    use: CacheUse
    total: CacheCounts = CacheCounts()
    window: CacheCounts | None = None
    sampled_s: float | None = None
    age_s: float | None = None
    breaker: BreakerReport | None = None
    """Only for a component of this node, whose report covers all of its engines."""


def list_cache_stats(history: CacheHistory, snapshot: Snapshot, window_s: float) -> list[CacheStats]:
    """Return the stats of this node's ranks, and of ranks on other nodes whose metrics a rank here publishes."""
    ranks = {
        component.name: component
        for component in snapshot.components.values()
        if any(check.name == "progress" for check in component.spec.checks)
    }
    heads = {component.spec.group: component for component in ranks.values()}
    for name in history.ranks:
        if name not in ranks and (head := heads.get(name.split("/")[1])):
            ranks[name] = head
    # A headless rank has a circuit breaker, but no metrics.
    ranks |= {name: component for name, component in snapshot.components.items() if component.breaker}
    worker_s = _get_worker_uptime(snapshot.components.get("worker"), snapshot.now)
    stats = []
    for name, component in sorted(ranks.items()):
        found = CacheStats(name, CacheUse.NO_DATA)
        samples = history.ranks.get(name)
        if samples is not None and samples.latest is not None:
            window, sampled_s = samples.count_window(window_s, snapshot.now) or (None, None)
            use = classify_cache_use(window, component.spec.uses_external_cache, worker_s)
            age_s = max(0.0, snapshot.now - samples.latest.at)
            found = CacheStats(name, use, samples.latest.counts, window, sampled_s, age_s)
        if found.use is not CacheUse.WORKER_NOT_READY and _is_cache_failing(component, snapshot.now - window_s):
            found = replace(found, use=CacheUse.FAILING)
        is_own = name == component.name and component.state in PAST_STARTUP
        stats.append(replace(found, breaker=component.breaker) if is_own else found)
    return stats


def _is_cache_failing(rank: ComponentView, window_began_at: float) -> bool:
    """Whether the rank's loads from the external cache fail.

    vLLM counts a hit before it loads the blocks, so the hit rates do not show this.
    """
    evidence = rank.features.get(Feature.CACHE)
    if evidence is None or rank.state not in PAST_STARTUP:
        return False
    is_open = rank.active_breaker is not None and rank.active_breaker.is_open
    has_false_hits = evidence.refuted_at >= window_began_at and not evidence.works
    return is_open or evidence.is_lasting or has_false_hits


def _get_worker_uptime(worker: ComponentView | None, now: float) -> float | None:
    """Return how long the worker has run, also under a previous yrnode, or None if it is not ready."""
    if worker is None or worker.state is not ComponentState.READY:
        return None
    return now - worker.started_ticks / _CLOCK_TICKS_PER_S
