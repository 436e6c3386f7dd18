"""Turn the samples of one engine's metrics into samples of its clients' traffic. No decision depends on them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from yrnode.explain.status.traffic_history import TrafficSample
from yrnode.model.traffic import Flow
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.client.engine_metrics import split_by_engine, sum_values
from yrnode.programs.vllm.client.request_ledger import Counts, count_short_requests

_FIRST_TOKENS = b"vllm:time_to_first_token_seconds_bucket{"
_GAPS = b"vllm:inter_token_latency_seconds_count{"
_GAPS_S = b"vllm:inter_token_latency_seconds_sum{"
_PROMPT_TOKENS = b"vllm:prompt_tokens_total{"
_QUERIES = b"vllm:prefix_cache_queries_total{"
_HITS = (b"vllm:prefix_cache_hits_total{", b"vllm:external_prefix_cache_hits_total{")
_NAMES = (_FIRST_TOKENS, _GAPS, _GAPS_S, _PROMPT_TOKENS, _QUERIES, *_HITS)


def parse_latencies(page: bytes, ranks: Sequence[int]) -> list[Flow]:
    """Return the times of tokens, and the prompts, of each engine as in `split_by_engine`. Raises ValueError."""
    lines = [line for line in page.split(b"\n") if line.startswith(_NAMES)]
    return [_parse_engine(engine) for engine in split_by_engine(lines, ranks)]


def _parse_engine(lines: list[bytes]) -> Flow:
    cumulative: dict[str, float] = {}
    for line in lines:
        if line.startswith(_FIRST_TOKENS):
            bound = line.partition(b'le="')[2].partition(b'"')[0].decode()
            cumulative[bound] = cumulative.get(bound, 0.0) + float(line.rpartition(b" ")[2])
    bounds = sorted(cumulative, key=float)
    below = (0.0, *(cumulative[bound] for bound in bounds))
    buckets = {bound: cumulative[bound] - lower for bound, lower in zip(bounds, below, strict=False)}
    gaps = Flow(token_gaps=sum_values(lines, _GAPS), token_gaps_s=sum_values(lines, _GAPS_S), first_tokens=buckets)
    cache = Flow(cache_queries=sum_values(lines, _QUERIES), cache_hits=sum(sum_values(lines, name) for name in _HITS))
    return replace(gaps + cache, prompt_tokens=sum_values(lines, _PROMPT_TOKENS))


class TrafficMeter:
    """Measures the traffic of one instance, because the counters of the next one begin at 0."""

    def __init__(self) -> None:
        self._previous: tuple[float, Flow] | None = None
        self._first_steps = Counts()
        """The first steps of requests that are sent twice, as far as the ledger still holds them back."""
        self._held_latencies = Flow()
        """The first tokens that may be those of tests in flight."""

    def measure(
        self, activity: EngineActivity, latencies: Flow, now: float, *, is_sent_twice: bool = False
    ) -> TrafficSample | None:
        """Call this after each sample of `activity`. None unless this one and the previous one have metrics.

        `is_sent_twice`: the router sends each request for a single token first.
        """
        sample = None if activity.lacks_metrics else activity.sample
        previous = self._previous
        self._previous = (now, latencies) if sample else None
        if previous is None or sample is None:
            return None
        since, old_latencies = previous
        ledger = activity.tests.ledger
        shares = ledger.shares
        first_steps = shares.clients.short_requests if is_sent_twice else 0.0
        self._first_steps += count_short_requests(first_steps)
        clients = shares.clients - self._first_steps
        self._first_steps -= shares.clients
        tests = shares.tests.requests + first_steps
        times = self._remove_tests(latencies + old_latencies * -1, tests, ledger.in_flight)
        counts = Flow(clients.requests, clients.tokens, clients.errors)
        if counts.requests or counts.tokens:
            counts += times
        running = min(sample.running, activity.client_requests)
        waiting = activity.client_requests - running
        return TrafficSample(since, now, counts, running, waiting, sample.cache_usage)

    def _remove_tests(self, rise: Flow, ended: float, in_flight: int) -> Flow:
        unexplained = (self._held_latencies + rise).drop_fastest(ended)
        clients = unexplained.drop_fastest(in_flight)
        self._held_latencies = unexplained + clients * -1
        return clients
