"""Pair the requests of two sets whose work is alike, so that a difference within a pair is due to the replica."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter

from yrnode.model.grouping import group_pairs
from yrnode.relay.protocol.request_record import COMPLETED, OPENING_LENGTH, AttemptRecord, RequestRecord

MARGIN = 1.25
"""A request may have so much more work than its partner."""
SIZE_FACTOR = 2.0
SMALL_SIZE = 1000
"""Smaller numbers of bytes, and of bytes per second, count as equal."""
FRAMING_EVENTS = 3
"""A chat stream has events without tokens: one for the role, one for the finish reason, and one that closes it."""
SEARCHED_PARTNERS = 64
LOST_HITS_SHARE = 0.2
"""A request has lost its hits if it has got less than this share of the expected ones."""


@dataclass(frozen=True)
class Work:
    """A request with its first attempt. Later attempts replay tokens, or follow a fault."""

    request: RequestRecord
    attempt: AttemptRecord

    @cached_property
    def kind(self) -> tuple[object, ...]:
        """The features that two requests must share to be compared."""
        request = self.request
        size_class = int(math.log(max(SMALL_SIZE, request.size), SIZE_FACTOR))
        return request.api, request.model, request.is_stream, self.attempt.cached_size > 0, size_class

    @cached_property
    def began_at(self) -> float:
        return self.request.time + self.attempt.began_s

    @property
    def ended_at(self) -> float:
        return self.began_at + self.attempt.duration_s

    @property
    def is_complete(self) -> bool:
        return self.attempt.outcome == COMPLETED

    @cached_property
    def tokens(self) -> int | None:
        """The length of the attempt's output. Without a usage, each event of a stream stands for a token."""
        if self.is_complete and self.request.completion_tokens is not None:
            return self.request.completion_tokens
        return max(0, self.attempt.events - FRAMING_EVENTS) if self.request.is_stream else None

    @property
    def is_empty(self) -> bool:
        """Whether it has no output, whatever its usage claims. The token that ends a response counts as one."""
        if not self.is_complete or self.token_limit <= 1:
            return False
        if self.request.is_stream:
            # Some parsers send a whole tool call in one event.
            is_tool_call = self.request.finish_reason in ("tool_calls", "tool_use")
            return self.attempt.events <= FRAMING_EVENTS + 1 and not is_tool_call
        return self.request.is_blank or self.tokens in (0, 1)

    @property
    def token_limit(self) -> float:
        return self.request.max_tokens or math.inf

    @property
    def uncached_size(self) -> int:
        return self.request.size - self.attempt.cached_size

    @cached_property
    def hit_rate(self) -> float | None:
        """The share of the prompt that the rank has reported as cached. The counts are those of the last attempt."""
        request = self.request
        if request.cached_tokens is None or not request.prompt_tokens or len(request.attempts) > 1:
            return None
        return request.cached_tokens / request.prompt_tokens

    @cached_property
    def expected_hit_rate(self) -> float:
        """The share of the prompt that this instance of the rank has computed before, so that even a new one has it.

        Behind a router, the relay does not know that.
        """
        known_size = max(self.attempt.cached_size, OPENING_LENGTH if self.attempt.repeats_opening else 0)
        return known_size / max(1, known_size, self.request.size) if self.attempt.rank else 0.0

    @property
    def has_lost_hits(self) -> bool:
        return self.hit_rate is not None and self.hit_rate < LOST_HITS_SHARE * self.expected_hit_rate

    @property
    def queue_share(self) -> float:
        """The request's place in the rank's queue, as a share of the capacity. It is 0 if the rank had room."""
        attempt = self.attempt
        return max(0, attempt.load + 1 - attempt.capacity) / attempt.capacity if attempt.capacity else 0.0


Likeness = Callable[[Work, Work], bool]
"""Whether the second request is a fair partner for the first one."""


def list_work(records: Iterable[RequestRecord]) -> list[Work]:
    return [Work(record, record.attempts[0]) for record in records if record.is_inference and record.attempts]


def pair_requests(
    own: Iterable[Work], reference: Iterable[Work], is_like: Likeness, max_gap_s: float = math.inf
) -> Iterator[tuple[Work, Work]]:
    """Give each request the newest free partner that is like it, and that began at most `max_gap_s` apart."""
    get_time = attrgetter("began_at")
    free = group_pairs((work.kind, work) for work in sorted(reference, key=get_time))
    for work in own:
        candidates = free.get(work.kind, [])
        first = bisect(candidates, work.began_at - max_gap_s, key=get_time)
        end = bisect(candidates, work.began_at + max_gap_s, key=get_time)
        for position in reversed(range(first, end)[-SEARCHED_PARTNERS:]):
            if is_like(work, candidates[position]):
                yield work, candidates.pop(position)
                break


def has_like_prompt(own: Work, partner: Work) -> bool:
    return _is_at_most(own.request.size, partner.request.size)


def has_like_limit(own: Work, partner: Work) -> bool:
    """Whether the prompts are alike, and the partner could not have had a much longer response."""
    return partner.token_limit <= MARGIN * own.token_limit and has_like_prompt(own, partner)


def has_like_neighbors(own: Work, partner: Work) -> bool:
    """Whether the prompts are alike, and the request had no more competition than its partner.

    Other prompts delay a request. A slow replica collects requests, so their inflow counts, not their number.
    """
    has_like_misses = _is_at_most(own.attempt.prompt_rate, partner.attempt.prompt_rate)
    has_like_bodies = _is_at_most(own.attempt.body_rate, partner.attempt.body_rate)
    return has_like_misses and has_like_bodies and has_like_prompt(own, partner) and not _is_colder(own, partner)


def _is_colder(own: Work, partner: Work) -> bool:
    """Whether the request had more to compute than its partner, only because its rank had not seen the prompt yet."""
    if own.hit_rate is None or partner.hit_rate is None or own.has_lost_hits:
        return False
    own_misses, partner_misses = (round(each.request.size * (1 - (each.hit_rate or 0.0))) for each in (own, partner))
    return not _is_at_most(own_misses, partner_misses)


def has_like_prefill(own: Work, partner: Work) -> bool:
    if partner.is_empty and not own.is_empty:
        # Its rank may have computed nothing, and would make a healthy one look slow.
        return False
    has_like_queue = own.queue_share <= MARGIN * partner.queue_share
    has_like_cache = _is_at_most(own.uncached_size, partner.uncached_size)
    return has_like_queue and has_like_cache and has_like_neighbors(own, partner)


def has_like_generation(own: Work, partner: Work) -> bool:
    """Whether the prefill is alike, and the request has not generated much more than its partner.

    A response whose client has left may have had any length up to its limit.
    """
    tokens = (own.tokens or 0) if own.is_complete else own.token_limit
    return tokens <= MARGIN * (partner.tokens or 0) and has_like_prefill(own, partner)


def _is_at_most(own: int, partner: int) -> bool:
    return own <= MARGIN * max(SMALL_SIZE, partner)
