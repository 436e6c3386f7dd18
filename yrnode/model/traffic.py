"""The requests of clients, in a form that can be added over engines, groups and nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple, TypeVar

from yrnode.model.grouping import group_pairs
from yrnode.model.relay_losses import RequestGap

MAX_GAP_S = 15.0
"""A busy node may miss a sample, and a queue may be empty for a moment."""
WINDOW_S = 60.0
STEP_S = 30.0
"""The length of one step of the history."""
STEPS = 120
SHOWN_GAPS = 10
FAILED_REQUESTS = 10
"""How many failed requests are shown."""


@dataclass(frozen=True)
class Flow:
    """Counts, or counts per second.

    `first_tokens`: requests by the upper bound of their time to the first token, as vLLM writes it, such as "+Inf".
    `token_gaps`, `token_gaps_s`: the number and the total length of the times between two tokens.
    `duration_s`, `wait_s`: the total time that the requests have taken, and waited in the relay. Ranks lack both.
    `cache_queries`, `cache_hits`: the prompt tokens that a rank has looked up in its caches, and found there.
    """

    requests: float = 0.0
    tokens: float = 0.0
    errors: float = 0.0
    token_gaps: float = 0.0
    token_gaps_s: float = 0.0
    first_tokens: Mapping[str, float] = field(default_factory=dict)
    prompt_tokens: float = 0.0
    duration_s: float = 0.0
    wait_s: float = 0.0
    cache_queries: float = 0.0
    cache_hits: float = 0.0

    def __add__(self, other: Flow) -> Flow:
        own = self.first_tokens
        return Flow(
            self.requests + other.requests,
            self.tokens + other.tokens,
            self.errors + other.errors,
            self.token_gaps + other.token_gaps,
            self.token_gaps_s + other.token_gaps_s,
            {**own, **{bound: own.get(bound, 0.0) + count for bound, count in other.first_tokens.items()}},
            self.prompt_tokens + other.prompt_tokens,
            self.duration_s + other.duration_s,
            self.wait_s + other.wait_s,
            self.cache_queries + other.cache_queries,
            self.cache_hits + other.cache_hits,
        )

    def __mul__(self, factor: float) -> Flow:
        return Flow(
            self.requests * factor,
            self.tokens * factor,
            self.errors * factor,
            self.token_gaps * factor,
            self.token_gaps_s * factor,
            {bound: count * factor for bound, count in self.first_tokens.items()},
            self.prompt_tokens * factor,
            self.duration_s * factor,
            self.wait_s * factor,
            self.cache_queries * factor,
            self.cache_hits * factor,
        )

    def drop_fastest(self, count: float) -> Flow:
        """Remove the first tokens of so many test requests, whose prompts are short."""
        kept = {}
        for bound in sorted(self.first_tokens, key=float):
            dropped = min(count, self.first_tokens[bound])
            kept[bound] = self.first_tokens[bound] - dropped
            count -= dropped
        return replace(self, first_tokens=kept)

    @property
    def mean_token_gap_s(self) -> float | None:
        return self.token_gaps_s / self.token_gaps if self.token_gaps else None

    @property
    def hit_rate(self) -> float | None:
        return min(1.0, self.cache_hits / self.cache_queries) if self.cache_queries > 0 else None

    def estimate_first_token_s(self) -> float | None:
        """Return the median, interpolated within its bucket. Beyond the last bound, it is that bound."""
        remaining = sum(self.first_tokens.values()) / 2
        lower = 0.0
        for bound in sorted(self.first_tokens, key=float):
            count = self.first_tokens[bound]
            if 0 < remaining <= count:
                return lower if bound == "+Inf" else lower + (float(bound) - lower) * remaining / count
            remaining -= count
            lower = float(bound)
        return None


@dataclass(frozen=True)
class Traffic:
    """The present load of one or more engines.

    `rates`: per second, in the last `WINDOW_S`. `cache_usage`: of the engine with the fullest KV cache.
    """

    rates: Flow
    running: int
    waiting: int
    cache_usage: float

    @property
    def has_clients(self) -> bool:
        """The test requests of other nodes come one at a time, and have a single token."""
        return self.running + self.waiting > 1 or self.rates.tokens - self.rates.requests >= 1


def sum_traffic(parts: Iterable[Traffic]) -> Traffic | None:
    """Add up the traffic of several parts. Return None if there are none."""
    known = list(parts)
    if not known:
        return None
    return Traffic(
        sum((part.rates for part in known), Flow()),
        running=sum(part.running for part in known),
        waiting=sum(part.waiting for part in known),
        cache_usage=max(part.cache_usage for part in known),
    )


@dataclass(frozen=True)
class RelayCounts:
    """The requests of a relay since its start, and those that wait now. See `RelayCountsJson`."""

    answered: int = 0
    delayed: int = 0
    resumed: int = 0
    refused: int = 0
    lost: int = 0
    waiting: int = 0
    queued: int = 0


def sum_relay_counts(parts: Sequence[Mapping[str, int]]) -> RelayCounts:
    return RelayCounts(*(sum(int(part.get(key.name, 0)) for part in parts) for key in fields(RelayCounts)))


class OpenCounts(NamedTuple):
    """The open requests of one key. See `KeyTrafficJson`."""

    requests: int = 0
    waiting: int = 0
    completion_tokens: int = 0


class RecentUsage(NamedTuple):
    """The ended requests of one key that count as usage, and their known tokens."""

    requests: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0


Counts = TypeVar("Counts", OpenCounts, RecentUsage)


def sum_by_key(kind: type[Counts], parts: Iterable[Mapping[str, Sequence[int]]]) -> dict[str, Counts]:
    """Add up the counts of each key over several processes, nodes or periods."""
    by_key = group_pairs(item for part in parts for item in part.items())
    return {key: kind._make(map(sum, zip(*counts, strict=True))) for key, counts in by_key.items()}


@dataclass(frozen=True)
class ClientTraffic:
    """What a relay's clients have got, per second: in the last `WINDOW_S`, and by step, newest first."""

    rates: Flow
    history: tuple[Flow, ...] = ()
    """It ends with the oldest step that has a request."""
    unlogged_steps: tuple[int, ...] = ()
    """The positions of the steps for which the access log lacks requests."""
    usage_by_key: Mapping[str, RecentUsage] | None = None
    """The requests that have arrived in the last hour, by the name of their key."""


@dataclass(frozen=True)
class FailedRequest:
    """The part of a `RequestRecord` that any reader of the status may see. So it has no address."""

    id: str
    time: float
    api: str
    model: str
    status: int
    outcome: str
    code: str
    rank: str
    duration_s: float
    key_name: str = ""


@dataclass(frozen=True)
class RelayUsage:
    """How close one process of a relay is to its limits."""

    buffered_bytes: int
    """The size of the request bodies that it holds."""
    cpu_s: float
    refusals: Mapping[str, int]
    """The refused requests since its start, by error code."""
    busiest_clients: Mapping[str, int] = field(default_factory=dict)
    """The open requests of the clients that have the most. Empty unless the fair queue keeps requests."""


def sum_open_requests(parts: Iterable[Mapping[str, int]]) -> Counter[str]:
    """Add the `busiest_clients` of several processes or relays."""
    return sum(map(Counter, parts), Counter())


@dataclass(frozen=True)
class NodeTraffic:
    """What one node has measured, by group. `history`: requests, tokens and errors per second, newest step first."""

    groups: Mapping[str, Traffic]
    history: Mapping[str, tuple[tuple[float, float, float], ...]]
    relay: RelayCounts | None = None
    holds_address: bool = False
    """The node holds `router.address`, so its relay has the clients."""
    clients: ClientTraffic | None = None
    """None without a relay, or with a `log_problem`."""
    log_problem: str = ""
    """Why the access log does not show the traffic of the relay's clients."""
    failed_count: int = 0
    """The failed requests of the last hour."""
    failed_requests: tuple[FailedRequest, ...] = ()
    gaps: tuple[RequestGap, ...] = ()
    """The newest ones of the last hour."""
    unmeasured_steps: tuple[int, ...] = ()
    """The positions of the steps of `history` in which the daemon has not run all the time."""
    recorded_groups: tuple[str, ...] = ()
    """The node compares their speed by the records of its relay."""
    busiest_clients: Mapping[str, int] = field(default_factory=dict)
    """See `RelayUsage`. Only nodes and the control socket may see these addresses."""
    open_by_key: Mapping[str, OpenCounts] | None = None
    """By the name of the key. None unless a relay reports them."""
