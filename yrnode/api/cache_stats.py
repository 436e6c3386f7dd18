"""Build the JSON of `GET /cache`: hit rates of this node's ranks, with the keys of the deployment guides' script."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, cast

from yrnode.explain.status.cache_stats import (
    CacheCounts,
    CacheHistory,
    classify_breaker,
    list_cache_stats,
    sum_counts,
)
from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.identity import DaemonIdentity
from yrnode.model.snapshot import Snapshot

if TYPE_CHECKING:
    from yrnode.interface.cache import BreakerJson, CacheCallsJson, CacheJson, HitRatesJson, TokensJson

SERIES_STEP_S = 10.0


def build_cache_stats(
    history: CacheHistory, snapshot: Snapshot, identity: DaemonIdentity, window_s: float
) -> CacheJson:
    """Return the hit rates of each rank, within the window and since its start, and those of all ranks by tokens."""
    ranks = list_cache_stats(history, snapshot, window_s)
    windows = [rank.window or CacheCounts() for rank in ranks]
    return {
        "node": identity.node,
        "cluster": identity.cluster,
        "window_s": window_s,
        "ranks": {
            rank.rank: {
                "use": rank.use.value,
                **format_hit_rates(window, rank.total),
                "sampled_s": _round(rank.sampled_s, 1),
                "age_s": _round(rank.age_s, 1),
                "breaker": _build_breaker(rank.breaker) if rank.breaker else None,
            }
            for rank, window in zip(ranks, windows, strict=True)
        },
        "all": format_hit_rates(sum_counts(windows), sum_counts(rank.total for rank in ranks)),
    }


def _build_breaker(report: BreakerReport) -> BreakerJson:
    return {
        "state": classify_breaker(report).value,
        "openings": report.openings,
        "calls": {name: cast("CacheCallsJson", asdict(counts)) for name, counts in report.calls.items()},
        "detail": report.defect or report.last_error,
    }


def build_cache_series(history: CacheHistory, now: float) -> dict[str, list[list[float | None]]]:
    """Return the hit rates of each rank over time, oldest first.

    A point is `[seconds ago, local, external, effective]`. A rate is None if there were no requests.
    """
    series: dict[str, list[list[float | None]]] = {}
    for rank, track in history.ranks.items():
        series[rank] = []
        previous = None
        for sample in track.samples:
            if previous is not None:
                if sample.at - previous.at < SERIES_STEP_S:
                    continue
                step = sample.counts.subtract(previous.counts) or CacheCounts()
                rates = (step.local_hit_rate, step.external_hit_rate, step.effective_hit_rate)
                series[rank].append([round(now - sample.at, 1), *(_round(rate, 4) for rate in rates)])
            previous = sample
    return series


def format_hit_rates(window: CacheCounts, total: CacheCounts) -> HitRatesJson:
    """Return the hit rates, None if there were no requests, and the tokens that they are computed from."""
    return {
        "local_win": window.local_hit_rate,
        "local_total": total.local_hit_rate,
        "ext_win": window.external_hit_rate,
        "ext_total": total.external_hit_rate,
        "eff_win": window.effective_hit_rate,
        "eff_total": total.effective_hit_rate,
        "tokens": cast("TokensJson", {"window": asdict(window), "total": asdict(total)}),
    }


def _round(value: float | None, digits: int) -> float | None:
    return None if value is None else round(value, digits)
