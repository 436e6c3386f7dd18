"""Hit rates of the prefix caches."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.explain.status.cache_stats import BreakerState, CacheUse
from yrnode.interface.doc import Doc


class TokenCountsJson(TypedDict):
    local_queries: Annotated[float, Doc("tokens looked up in the local cache")]
    local_hits: Annotated[float, Doc("tokens found there")]
    external_queries: Annotated[float, Doc("tokens looked up in the external cache")]
    external_hits: Annotated[float, Doc("tokens found there")]


class TokensJson(TypedDict):
    window: Annotated[TokenCountsJson, Doc("within the window")]
    total: Annotated[TokenCountsJson, Doc("since the start of the rank")]


class HitRatesJson(TypedDict):
    local_win: Annotated[float | None, Doc("local hit rate within the window, 0 to 1; null without requests")]
    local_total: Annotated[float | None, Doc("the local hit rate since the start of the rank")]
    ext_win: Annotated[float | None, Doc("share of the local misses that the external cache had, in the window")]
    ext_total: Annotated[float | None, Doc("the external hit rate since the start of the rank")]
    eff_win: Annotated[float | None, Doc("hit rate of both caches together within the window")]
    eff_total: Annotated[float | None, Doc("the effective hit rate since the start of the rank")]
    tokens: Annotated[TokensJson, Doc("the counts that the rates are computed from")]


class CacheCallsJson(TypedDict):
    succeeded: Annotated[int, Doc("calls without an error")]
    failed: Annotated[int, Doc("calls with an error or a timeout")]
    missed: Annotated[int, Doc("calls that found a block evicted, or no room. A healthy full cache has them too")]
    skipped: Annotated[int, Doc("calls that the circuit breaker has prevented")]


class BreakerJson(TypedDict):
    state: Annotated[str, Doc("while it is open, the rank serves without the external cache", BreakerState)]
    openings: Annotated[int, Doc("how often it has opened since the start of the rank")]
    calls: Annotated[dict[str, CacheCallsJson], Doc("by `lookup`, `load` and `save`, since the start of the rank")]
    detail: Annotated[str, Doc("why it is missing, otherwise its last error, or empty")]


class RankCacheJson(HitRatesJson):
    use: Annotated[str, Doc("how the rank has used its caches", CacheUse)]
    sampled_s: Annotated[float | None, Doc("how much of the window has samples")]
    age_s: Annotated[float | None, Doc("the age of the last sample")]
    breaker: Annotated[BreakerJson | None, Doc("its circuit breaker; null if none is configured or it is not up")]


class CacheJson(TypedDict):
    node: Annotated[str, Doc("the node that responds")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    window_s: Annotated[float, Doc("the length of the window")]
    ranks: Annotated[dict[str, RankCacheJson], Doc("the ranks of this node")]
    all: Annotated[HitRatesJson, Doc("these ranks together")]


class CacheSeriesJson(CacheJson):
    series: Annotated[
        dict[str, list[list[float | None]]], Doc("by rank, points of seconds ago and local, external, effective rate")
    ]
