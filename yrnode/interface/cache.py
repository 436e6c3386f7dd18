"""Hit rates of the prefix caches."""

from typing import Annotated

from typing_extensions import TypedDict

from yrnode.explain.status.cache_stats import BreakerState, CacheUse
from yrnode.interface.doc import Doc


class TokenCountsJson(TypedDict):
    local_queries: Annotated[float, Doc("tokens looked up in the local cache")]
    local_hits: Annotated[float, Doc("tokens found in the local cache")]
    external_queries: Annotated[float, Doc("tokens looked up in the external cache")]
    external_hits: Annotated[float, Doc("tokens found in the external cache")]


class TokensJson(TypedDict):
    window: Annotated[TokenCountsJson, Doc("the token counts within the window")]
    total: Annotated[TokenCountsJson, Doc("the token counts since the rank started")]


class HitRatesJson(TypedDict):
    local_win: Annotated[float | None, Doc("local hit rate within the window, 0 to 1; null without requests")]
    local_total: Annotated[float | None, Doc("the local hit rate since the start of the rank")]
    ext_win: Annotated[
        float | None, Doc("external hit rate within the window: external hits divided by local misses")
    ]
    ext_total: Annotated[float | None, Doc("the external hit rate since the start of the rank")]
    eff_win: Annotated[float | None, Doc("effective (local and external combined) hit rate within the window")]
    eff_total: Annotated[float | None, Doc("the effective hit rate since the start of the rank")]
    tokens: Annotated[TokensJson, Doc("the counts that the rates are computed from")]


class CacheCallsJson(TypedDict):
    succeeded: Annotated[int, Doc("calls without an error")]
    failed: Annotated[int, Doc("calls with an error or a timeout")]
    missed: Annotated[int, Doc("calls that failed on an evicted block or a lack of space; normal for a full cache")]
    skipped: Annotated[int, Doc("calls skipped by the circuit breaker")]


class BreakerJson(TypedDict):
    state: Annotated[
        str, Doc("the circuit breaker's state; while it is open, the rank bypasses the external cache", BreakerState)
    ]
    openings: Annotated[int, Doc("how many times the circuit breaker has opened since the rank started")]
    calls: Annotated[
        dict[str, CacheCallsJson], Doc("call counts since the rank started, keyed by `lookup`, `load` and `save`")
    ]
    detail: Annotated[str, Doc("why the circuit breaker is missing, otherwise its last error, or empty")]


class RankCacheJson(HitRatesJson):
    use: Annotated[str, Doc("how the rank has used its caches", CacheUse)]
    sampled_s: Annotated[float | None, Doc("how many seconds of the window are covered by samples")]
    age_s: Annotated[float | None, Doc("the age of the last sample")]
    breaker: Annotated[
        BreakerJson | None, Doc("the rank's circuit breaker; null if none is configured or the rank is not up")
    ]


class CacheJson(TypedDict):
    node: Annotated[str, Doc("the node that sent this response")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    window_s: Annotated[float, Doc("the length of the window")]
    ranks: Annotated[dict[str, RankCacheJson], Doc("the ranks of this node")]
    all: Annotated[HitRatesJson, Doc("the combined hit rates of this node's ranks")]


class CacheSeriesJson(CacheJson):
    series: Annotated[
        dict[str, list[list[float | None]]],
        Doc("samples keyed by rank: age in seconds, then local, external and effective hit rate"),
    ]
