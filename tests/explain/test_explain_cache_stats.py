"""Hit rates of the prefix caches: within 0 and 1, of limited memory, and what they mean."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import astuple
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from yrnode.explain.status import cache_stats
from yrnode.explain.status.cache_stats import (
    COLD_S,
    MAX_SAMPLES,
    MAX_WINDOW_S,
    CacheCounts,
    CacheUse,
    RankCacheHistory,
    classify_cache_use,
    sum_counts,
)

counts = st.builds(CacheCounts, *[st.integers(0, 10**9)] * 4)
sample_lists = st.lists(st.tuples(st.integers(0, 2), counts, st.floats(0, 60)), max_size=80)


def create_history(*samples: tuple[float, CacheCounts]) -> RankCacheHistory:
    history = RankCacheHistory()
    for at, sample in samples:
        history.add_sample("a", sample, at)
    return history


@given(sample_lists, st.floats(cache_stats.MIN_WINDOW_S, MAX_WINDOW_S))
def test_hit_rates_are_shares_and_counts_are_never_negative(
    samples: list[tuple[int, CacheCounts, float]], seconds: float
) -> None:
    history, now = RankCacheHistory(), 0.0
    for process, sample, delay in samples:
        now += delay
        history.add_sample(process, sample, now)
        window = history.count_window(seconds, now)
        if window is not None:
            gained, sampled_s = window
            assert min(astuple(gained)) >= 0
            assert sampled_s >= 0
            for share in (gained.local_hit_rate, gained.external_hit_rate, gained.effective_hit_rate):
                assert share is None or 0 <= share <= 1
        assert history.latest is not None
        assert history.latest.counts == sample


@given(st.lists(st.floats(0, 10), max_size=2000))
def test_memory_is_limited_and_covers_the_longest_window(pauses: list[float]) -> None:
    history, now = RankCacheHistory(), 0.0
    for n, pause in enumerate(pauses):
        now += pause
        history.add_sample("a", CacheCounts(n, 0, 0, 0), now)
        assert len(history.samples) <= MAX_SAMPLES
    window = history.count_window(MAX_WINDOW_S, now)
    if window is not None:
        assert window[1] >= min(MAX_WINDOW_S, now - pauses[0]) - cache_stats.SAMPLE_PERIOD_S


def test_frequent_samples_need_no_more_memory() -> None:
    history = create_history(*((n / 10, CacheCounts(n, 0, 0, 0)) for n in range(20_000)))
    assert len(history.samples) <= MAX_SAMPLES
    gained, sampled_s = history.count_window(60.0, 1999.9) or (CacheCounts(), 0.0)
    assert sampled_s == pytest.approx(60, abs=cache_stats.SAMPLE_PERIOD_S)
    assert gained.local_queries == pytest.approx(10 * sampled_s, abs=1)


@pytest.mark.parametrize(
    ("process", "counts"),
    [("b", CacheCounts(300, 160, 60, 20)), ("a", CacheCounts(199, 160, 60, 20))],
    ids=["another process", "a lower counter"],
)
def test_a_restart_removes_earlier_samples(process: str, counts: CacheCounts) -> None:
    history = create_history((0.0, CacheCounts(100, 50, 50, 10)), (10.0, CacheCounts(200, 150, 50, 10)))
    history.add_sample(process, counts, 20.0)
    assert history.count_window(60.0, 20.0) is None
    history.add_sample(process, counts + CacheCounts(100, 25, 75, 0), 30.0)
    assert history.count_window(60.0, 30.0) == (CacheCounts(100, 25, 75, 0), 10.0)


def test_a_window_begins_with_the_last_sample_before_it() -> None:
    history = create_history(*((10.0 * n, CacheCounts(n, 0, 0, 0)) for n in range(11)))
    assert history.count_window(30.0, 100.0) == (CacheCounts(3, 0, 0, 0), 30.0)
    assert history.count_window(35.0, 104.0) == (CacheCounts(4, 0, 0, 0), 40.0)
    assert history.count_window(30.0, 130.0) is None, "no recent sample"


@given(counts, counts)
def test_counts_are_added_and_subtracted(one: CacheCounts, other: CacheCounts) -> None:
    both = one + other
    assert astuple(both) == tuple(a + b for a, b in zip(astuple(one), astuple(other), strict=True))
    assert both.subtract(one) == other
    assert (one.subtract(both) is None) is (other != CacheCounts())
    assert not hasattr(one, "__dict__")


def test_a_short_window_reads_no_older_samples() -> None:
    history, read = create_history(*((10.0 * n, CacheCounts(n, 0, 0, 0)) for n in range(90))), []

    class RecordedSamples(deque[Any]):
        def __reversed__(self) -> Iterator[Any]:
            for sample in super().__reversed__():
                read.append(sample.at)
                yield sample

    history.samples = RecordedSamples(history.samples)
    assert history.count_window(30.0, 890.0) == (CacheCounts(3, 0, 0, 0), 30.0)
    assert read == [890.0, 880.0, 870.0, 860.0]


def test_a_common_hit_rate_is_weighted_by_tokens() -> None:
    total = sum_counts([CacheCounts(1000, 900, 100, 50), CacheCounts(10, 0, 10, 0)])
    assert total.local_hit_rate == pytest.approx(900 / 1010)
    assert total.external_hit_rate == pytest.approx(50 / 110)
    assert total.effective_hit_rate == pytest.approx(950 / 1010)
    assert sum_counts([]).local_hit_rate is None


NEW, OLD = COLD_S / 2, COLD_S * 2


@pytest.mark.parametrize(
    ("window", "external", "worker_s", "expected"),
    [
        (None, True, OLD, CacheUse.NO_DATA),
        (None, True, None, CacheUse.NO_DATA),
        (CacheCounts(), True, OLD, CacheUse.IDLE),
        (CacheCounts(), True, None, CacheUse.IDLE),
        (CacheCounts(1000, 0, 0, 0), False, OLD, CacheUse.NOT_CONFIGURED),
        (CacheCounts(1000, 0, 0, 0), False, None, CacheUse.NOT_CONFIGURED),
        (CacheCounts(1000, 500, 500, 400), True, None, CacheUse.WORKER_NOT_READY),
        (CacheCounts(1000, 500, 0, 0), True, OLD, CacheUse.CONNECTOR_INACTIVE),
        (CacheCounts(1000, 0, 0, 0), True, NEW, CacheUse.CONNECTOR_INACTIVE),
        # Less than one block is not looked up in the external cache.
        (CacheCounts(100, 0, 0, 0), True, OLD, CacheUse.IDLE),
        (CacheCounts(1000, 1000, 0, 0), True, OLD, CacheUse.LOCAL_ONLY),
        (CacheCounts(1000, 950, 0, 0), True, OLD, CacheUse.LOCAL_ONLY),
        (CacheCounts(1000, 0, 1000, 0), True, NEW, CacheUse.COLD),
        (CacheCounts(1000, 0, 1000, 9), True, NEW, CacheUse.COLD),
        (CacheCounts(1000, 0, 1000, 0), True, OLD, CacheUse.NO_HITS),
        (CacheCounts(1000, 0, 1000, 9), True, OLD, CacheUse.NO_HITS),
        (CacheCounts(60, 0, 60, 0), True, OLD, CacheUse.IDLE),
        (CacheCounts(1000, 0, 1000, 10), True, NEW, CacheUse.HITS),
        (CacheCounts(1000, 990, 10, 10), True, OLD, CacheUse.HITS),
        # Without prefix caching there are no local lookups.
        (CacheCounts(0, 0, 1000, 900), True, OLD, CacheUse.HITS),
        (CacheCounts(0, 0, 1000, 0), True, OLD, CacheUse.NO_HITS),
        (CacheCounts(0, 0, 1000, 0), True, None, CacheUse.WORKER_NOT_READY),
    ],
)
def test_how_the_caches_are_used(
    window: CacheCounts | None, external: bool, worker_s: float | None, expected: CacheUse
) -> None:
    assert classify_cache_use(window, external, worker_s) is expected
