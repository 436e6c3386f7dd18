"""Compare the responses of two sets of requests: a replica with its siblings, or with itself before a rollout.

Each request gets a partner with like work (`like_requests.py`). A pair counts against the replica if its request
did far worse than the partner, and for the replica if it did better. Equal replicas lose at most half of these
pairs. A sequential sign test reads them from the newest one backwards, so a healthy past hides no new fault.

If the pairs are independent, a test of equal replicas reaches odds of N to 1 with a probability of at most 1/N,
however many pairs it reads (Ville's inequality). One hiccup or one odd conversation spoils many requests, so
each second counts once, and each conversation only a few times. A clear difference needs at least 20 pairs.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import islice, pairwise
from statistics import mean, median

from yrnode.model.message import Message
from yrnode.policy.ranks.speed import MIN_DIFFERENCE_S, SLOW_FACTOR
from yrnode.policy.routing import like_requests
from yrnode.policy.routing.like_requests import MARGIN, Likeness, Work, list_work, pair_requests
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, RequestRecord
from yrnode.relay.protocol.saturation import SMALL_BATCH

CLEAR_ODDS = 100_000
NOTABLE_ODDS = 100
LOST_SHARE = 0.9
"""The test assumes that a faulty replica loses this share of the pairs. It finds any that loses three quarters."""
HOPELESS_ODDS = 1e-6
"""The test ends here, because the newest pairs show that any fault is over."""
PAIRS_PER_GAP = 8
RECOVERY_ERROR = 0.01
"""The probability that a replica passes for recovered although it is not."""
MIN_RECOVERED_PAIRS = 6
MIN_TOKEN_DIFFERENCE_S = 0.01
MIN_TIMED_TOKENS = 8
SHORTER_FACTOR = 2.0
MIN_HIT_RATE = 0.2
"""A lower hit rate saves too little for its loss to matter."""
_INTERRUPTED = ("reset", "stuck", "undelivered", "idle_timeout", "gateway_timeout")


class Flaw(Enum):
    """How responses are worse. Each value completes "the replica has"."""

    EMPTY = Message("empty responses", "返回空响应")
    TRUNCATED = Message("truncated responses", "响应被截断")
    SHORTER = Message("much shorter responses", "响应明显偏短")
    HITS = Message("lost its prefix cache hits", "前缀缓存不再命中")
    TTFT = Message("a slow first token (TTFT)", "首 token 时延（TTFT）偏高")
    TPOT = Message("slow tokens (TPOT)", "token 间隔（TPOT）偏高")
    DURATION = Message("slow non-streamed responses", "非流式响应缓慢")

    @property
    def is_slowness(self) -> bool:
        return self in (Flaw.HITS, Flaw.TTFT, Flaw.TPOT, Flaw.DURATION)

    def describe_figures(self, own: float, reference: float, reference_name: str) -> str:
        measure = _MEASURES[self]
        return Message(
            "{0} {1}, but {2} {3}",
            "{0} {1}，而 {3}为 {2}",
            measure.label,
            measure.format(own),
            measure.format(reference),
            reference_name,
        )


@dataclass(frozen=True)
class Difference:
    """One way in which a set of requests has done worse than the reference."""

    flaw: Flaw
    own: float
    """A time, a length or a hit rate is the median of the worse pairs. Any other figure is a share of all pairs."""
    reference: float
    worse: int
    pairs: int
    """How many pairs the test has read."""
    odds: float
    min_size: int = 0
    """The test has left out smaller requests."""

    @property
    def is_clear(self) -> bool:
        return self.odds >= CLEAR_ODDS

    def describe(self, reference_name: str) -> str:
        """Return the figures. `reference_name` is a phrase such as "on replica-a" or "before the rollout"."""
        figures = self.flaw.describe_figures(self.own, self.reference, reference_name)
        return Message(
            "{0} ({1} of {2} comparable requests)",
            "{0}（{2} 个可比请求中的 {1} 个）",
            figures,
            self.worse,
            self.pairs,
        )


def compare_responses(
    own: Iterable[RequestRecord], reference: Iterable[RequestRecord], *, is_concurrent: bool = False
) -> list[Difference]:
    """List how `own` has done worse, in the order of `Flaw`. Only some of the differences may be clear.

    A record counts by its first attempt, so the caller selects by `attempts[0]`. It also leaves out replicas that
    differ on purpose. Behind a router, the records show neither the load nor the cache of a single replica.
    `is_concurrent`: partners must be of about the same time, so that a change at all replicas blames none.
    """
    own_work = list_work(own)
    reference_work = list_work(reference)
    max_gap_s = _compute_max_gap(own_work) if is_concurrent else math.inf
    found = (_compare_flaw(flaw, own_work, reference_work, max_gap_s) for flaw in Flaw)
    return [difference for difference in found if difference and difference.odds >= NOTABLE_ODDS]


def has_recovered(
    difference: Difference, own: Iterable[RequestRecord], reference: Iterable[RequestRecord], *, accepts_few: bool
) -> bool:
    """Return whether so many of the newest pairs lack the flaw that it is probably over. A rare flaw needs more."""
    share = min(LOST_SHARE, difference.worse / difference.pairs)
    needed = max(MIN_RECOVERED_PAIRS, math.ceil(math.log(RECOVERY_ERROR, 1 - share)))
    flaw = difference.flaw
    own_work = _select_newest_first(flaw, list_work(own))
    large = [work for work in own_work if work.request.size >= difference.min_size]
    pairs = pair_requests(large, _select_readable(flaw, list_work(reference)), _MEASURES[flaw].is_like)
    newest = [_grade_pair(flaw, *pair) for pair in islice(pairs, needed)]
    return (accepts_few or len(newest) == needed) and not any(pair.is_worse for pair in newest)


def is_much_slower(flaw: Flaw, own_s: float, reference_s: float, load_ratio: float = 1.0) -> bool:
    """Whether a time is much worse than its reference, in the relay's records or in vLLM's metrics.

    A larger batch excuses a slower step. The balancer keeps the `load_ratio` of a slow replica too low for that.
    """
    factor = max(SLOW_FACTOR, MARGIN * load_ratio)
    return own_s >= max(factor * reference_s, reference_s + _MEASURES[flaw].min_difference_s)


@dataclass(frozen=True)
class _Measure:
    """How one flaw is read from requests, and compared."""

    label: str
    format: Callable[[float], str]
    read: Callable[[Work], float | None]
    """It returns None for a request that cannot show the flaw."""
    is_like: Likeness
    per_conversation: int
    """How many pairs of one conversation count. Its content decides more about a length than about a speed."""
    min_difference_s: float = 0.0


@dataclass(frozen=True)
class _Pair:
    own: float
    reference: float
    is_worse: bool
    is_better: bool


def _compute_max_gap(own: Sequence[Work]) -> float:
    """Return a time in which only `PAIRS_PER_GAP` pairs can count, which is too few for a clear difference."""
    pauses = [later - earlier for earlier, later in pairwise(sorted(work.began_at for work in own))]
    return PAIRS_PER_GAP * max(1.0, median(pauses or [0.0]))


def _compare_flaw(flaw: Flaw, own: Sequence[Work], reference: Sequence[Work], max_gap_s: float) -> Difference | None:
    own = _select_newest_first(flaw, own)
    if flaw in (Flaw.EMPTY, Flaw.TRUNCATED) and not any(map(_MEASURES[flaw].read, own)):
        return None
    reference = _select_readable(flaw, reference)
    min_sizes = [0]
    if own and flaw in (Flaw.TTFT, Flaw.DURATION):
        # A slow network or prefill may show only with long prompts.
        min_sizes.append(sorted(work.request.size for work in own)[len(own) * 3 // 4])
    found = []
    for min_size in min_sizes:
        large = [work for work in own if work.request.size >= min_size]
        found.append(_test_pairs(flaw, _list_pairs(flaw, large, reference, max_gap_s), min_size))
    return max(filter(None, found), key=lambda difference: difference.odds, default=None)


def _select_newest_first(flaw: Flaw, requests: Sequence[Work]) -> list[Work]:
    return sorted(_select_readable(flaw, requests), key=lambda work: -_get_moment(flaw, work))


def _select_readable(flaw: Flaw, requests: Sequence[Work]) -> list[Work]:
    read = _MEASURES[flaw].read
    return [work for work in requests if read(work) is not None]


def _get_moment(flaw: Flaw, work: Work) -> float:
    return work.began_at if flaw is Flaw.TTFT else work.ended_at


def _list_pairs(flaw: Flaw, own: Sequence[Work], reference: Sequence[Work], max_gap_s: float) -> Iterator[_Pair]:
    """Leave out the pairs that depend on earlier ones."""
    measure = _MEASURES[flaw]
    seconds: set[int] = set()
    conversations: Counter[int] = Counter()
    clients: Counter[str] = Counter()

    def is_independent(work: Work) -> bool:
        return not work.request.conversation or conversations[work.request.conversation] < measure.per_conversation

    def may_be_due_to_client(work: Work, partner: Work) -> bool:
        """A client can defeat every cache, as with a new salt for each request."""
        return work.has_lost_hits and work.request.client != partner.request.client

    def is_fair(work: Work, partner: Work) -> bool:
        if may_be_due_to_client(work, partner) and clients[work.request.client] >= measure.per_conversation:
            return False
        return measure.is_like(work, partner) and is_independent(partner)

    fresh = (work for work in own if int(_get_moment(flaw, work)) not in seconds and is_independent(work))
    for work, partner in pair_requests(fresh, reference, is_fair, max_gap_s):
        pair = _grade_pair(flaw, work, partner)
        if pair.is_worse or pair.is_better:
            seconds.add(int(_get_moment(flaw, work)))
            conversations.update((work.request.conversation, partner.request.conversation))
            clients[work.request.client] += may_be_due_to_client(work, partner)
        yield pair


def _grade_pair(flaw: Flaw, work: Work, partner: Work) -> _Pair:
    measure = _MEASURES[flaw]
    own = measure.read(work) or 0.0
    reference = measure.read(partner) or 0.0
    if flaw is Flaw.HITS:
        is_worse = work.has_lost_hits and not partner.has_lost_hits and reference >= MIN_HIT_RATE
        return _Pair(own, reference, is_worse, is_better=not work.has_lost_hits and own >= MIN_HIT_RATE)
    if flaw.is_slowness:
        load_ratio = (work.attempt.load + SMALL_BATCH) / (partner.attempt.load + SMALL_BATCH)
        is_worse = is_much_slower(flaw, own, reference, load_ratio)
        return _Pair(own, reference, is_worse, is_better=MARGIN * own < reference)
    if flaw is Flaw.SHORTER:
        is_worse = reference >= max(SHORTER_FACTOR * own, own + like_requests.FRAMING_EVENTS)
        return _Pair(own, reference, is_worse, is_better=own > MARGIN * reference)
    return _Pair(own, reference, is_worse=own > reference, is_better=own < reference)


def _test_pairs(flaw: Flaw, pairs: Iterable[_Pair], min_size: int) -> Difference | None:
    """Return the difference in those newest pairs that give the highest odds."""
    read: list[_Pair] = []
    odds = best_odds = 1.0
    best_count = 0
    for pair in pairs:
        read.append(pair)
        if pair.is_worse:
            odds *= 2 * LOST_SHARE
        elif pair.is_better:
            odds *= 2 * (1 - LOST_SHARE)
        if odds > best_odds:
            best_odds, best_count = odds, len(read)
        if not HOPELESS_ODDS < odds < CLEAR_ODDS:
            break
    return _summarize_pairs(flaw, read[:best_count], best_odds, min_size) if best_count else None


def _summarize_pairs(flaw: Flaw, pairs: Sequence[_Pair], odds: float, min_size: int) -> Difference:
    worse = [pair for pair in pairs if pair.is_worse]
    if flaw.is_slowness or flaw is Flaw.SHORTER:
        own = median(pair.own for pair in worse)
        reference = median(pair.reference for pair in worse)
    else:
        own = mean(pair.own for pair in pairs)
        reference = mean(pair.reference for pair in pairs)
    return Difference(flaw, own, reference, len(worse), len(pairs), odds, min_size)


def _has_run(work: Work) -> bool:
    """Whether the attempt's times are usable.

    A client that leaves a stalled request shows at least how long it has waited.
    """
    return work.attempt.outcome in (COMPLETED, CANCELLED, *_INTERRUPTED)


def _read_ttft(work: Work) -> float | None:
    if not (work.request.is_stream and _has_run(work)):
        return None
    return work.attempt.duration_s if work.attempt.ttft_s is None else work.attempt.ttft_s


def _read_tpot(work: Work) -> float | None:
    if work.attempt.ttft_s is None or not _has_run(work):
        return None
    if work.is_complete and (work.tokens or 0) < MIN_TIMED_TOKENS:
        return None
    return (work.attempt.duration_s - work.attempt.ttft_s) / max(MIN_TIMED_TOKENS, work.tokens or 0)


def _read_duration(work: Work) -> float | None:
    return work.attempt.duration_s if _has_run(work) and not work.request.is_stream else None


def _read_hit_rate(work: Work) -> float | None:
    """Return it only for a prompt that its rank has partly seen before. Any other one also misses a healthy cache."""
    return work.hit_rate if work.expected_hit_rate else None


def _read_length(work: Work) -> float | None:
    return work.tokens if work.is_complete else None


def _read_emptiness(work: Work) -> float | None:
    return None if _read_length(work) is None else float(work.is_empty)


def _read_truncation(work: Work) -> float | None:
    """Return 1 if the rank has ended the response below the client's limit, else 0, or None if that is unknown."""
    length = _read_length(work)
    if length is None:
        return None
    is_cut = work.request.finish_reason in ("length", "max_tokens", "abort", "error")
    if work.request.completion_tokens is None:
        # An event may have several tokens.
        length = SHORTER_FACTOR * (length + like_requests.FRAMING_EVENTS)
    return float(is_cut and length < work.token_limit)


def _format_seconds(seconds: float) -> str:
    return Message("{:.1f} s", "{:.1f} 秒", seconds) if seconds >= 1 else f"{1000 * seconds:.0f} ms"


_format_share = "{:.0%}".format
_MEASURES = {
    Flaw.EMPTY: _Measure("empty:", _format_share, _read_emptiness, like_requests.has_like_limit, 2),
    Flaw.TRUNCATED: _Measure("truncated:", _format_share, _read_truncation, like_requests.has_like_prompt, 2),
    Flaw.SHORTER: _Measure("length", "{:.0f} tokens".format, _read_length, like_requests.has_like_limit, 1),
    Flaw.HITS: _Measure(
        Message("hit rate", "命中率"), _format_share, _read_hit_rate, like_requests.has_like_prompt, 3
    ),
    Flaw.TTFT: _Measure("TTFT", _format_seconds, _read_ttft, like_requests.has_like_prefill, 7, MIN_DIFFERENCE_S),
    Flaw.TPOT: _Measure(
        "TPOT", _format_seconds, _read_tpot, like_requests.has_like_neighbors, 7, MIN_TOKEN_DIFFERENCE_S
    ),
    Flaw.DURATION: _Measure(
        "duration", _format_seconds, _read_duration, like_requests.has_like_generation, 7, MIN_DIFFERENCE_S
    ),
}
