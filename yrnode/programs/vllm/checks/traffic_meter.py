"""Turn the readings of one engine into samples of its clients' traffic. No decision depends on them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from yrnode.config.router import Router
from yrnode.explain.status.traffic_history import TrafficSample
from yrnode.model.traffic import Flow
from yrnode.programs.vllm.checks.engine_activity import EngineActivity
from yrnode.programs.vllm.client.engine_metrics import EngineReading, split_by_engine, sum_values

_FIRST_TOKENS = b"vllm:time_to_first_token_seconds_bucket{"
_GAPS = b"vllm:inter_token_latency_seconds_count{"
_GAPS_S = b"vllm:inter_token_latency_seconds_sum{"
_MAX_TOKENS = b"vllm:request_params_max_tokens_bucket{"
_PROMPT_TOKENS = b"vllm:prompt_tokens_total{"
_NAMES = (_FIRST_TOKENS, _GAPS, _GAPS_S, _MAX_TOKENS, _PROMPT_TOKENS)
ROUTER_TESTS_AHEAD = 2
"""A router's test does not keep its period exactly."""


@dataclass(frozen=True)
class Histograms:
    """`latencies`: only the times of tokens, and the prompts. `short_requests`: those for a single token."""

    latencies: Flow
    short_requests: float


def parse_histograms(page: bytes, ranks: Sequence[int]) -> list[Histograms]:
    """Those of each engine as in `split_by_engine`. Raises ValueError."""
    lines = [line for line in page.split(b"\n") if line.startswith(_NAMES)]
    return [_parse_engine(engine) for engine in split_by_engine(lines, ranks)]


def _parse_engine(lines: list[bytes]) -> Histograms:
    cumulative: dict[str, float] = {}
    for line in lines:
        if line.startswith(_FIRST_TOKENS):
            bound = line.partition(b'le="')[2].partition(b'"')[0].decode()
            cumulative[bound] = cumulative.get(bound, 0.0) + float(line.rpartition(b" ")[2])
    bounds = sorted(cumulative, key=float)
    below = (0.0, *(cumulative[bound] for bound in bounds))
    buckets = {bound: cumulative[bound] - lower for bound, lower in zip(bounds, below, strict=False)}
    gaps = Flow(token_gaps=sum_values(lines, _GAPS), token_gaps_s=sum_values(lines, _GAPS_S), first_tokens=buckets)
    flow = replace(gaps, prompt_tokens=sum_values(lines, _PROMPT_TOKENS))
    return Histograms(flow, sum_values(lines, _MAX_TOKENS, b'le="1.0"'))


class TrafficMeter:
    """For one instance, because the counters of the next one begin at 0."""

    def __init__(self) -> None:
        self._previous: tuple[float, EngineReading, Histograms] | None = None
        self._router_tests_due = float("inf")

    def measure(
        self, activity: EngineActivity, histograms: Histograms, router: Router | None, now: float
    ) -> TrafficSample | None:
        """Call this after each reading of `activity`. None for the first one, and without metrics of the engine.

        `router`: the one in front of this engine.
        """
        reading = activity.reading or EngineReading()
        previous, self._previous = self._previous, (now, reading, histograms)
        if previous is None or not reading.has_metrics:
            return None
        since, before, old = previous
        rise = activity.rise
        own_tests = reading.successes - before.successes - rise.requests
        short = histograms.short_requests - old.short_requests - activity.short_tests
        # Not every kind of request has max_tokens. Tokens alone mislead, because tests may take those of clients.
        are_all_short = rise.tokens <= rise.requests and (rise.requests <= 1 or not histograms.short_requests)
        short = rise.requests if are_all_short else min(max(0.0, short), rise.requests)
        periods = (now - since) / activity.router_period_s
        of_router = self._take_router_requests(short, router, periods) if router else 0.0
        # A failure in the engine may also be a response with status 5xx.
        engine_errors = reading.engine_errors - before.engine_errors
        errors = min(rise.errors, max(engine_errors, reading.errors - before.errors - engine_errors))
        counts = Flow(rise.requests - of_router, max(0.0, rise.tokens - of_router))
        if counts.requests or counts.tokens:
            counts += (histograms.latencies + old.latencies * -1).drop_fastest(own_tests + of_router)
        running = min(reading.running, activity.client_requests)
        waiting = activity.client_requests - running
        return TrafficSample(since, now, replace(counts, errors=errors), running, waiting, reading.cache_usage)

    def _take_router_requests(self, short_requests: float, router: Router, periods: float) -> float:
        """Other nodes send the tests, so they are recognized by their single token, up to their rate."""
        if router.is_sample_proxy and not router.prefill_groups:
            # It sends each request to a replica twice, first as a prefill.
            return short_requests
        routers = len(router.all_nodes)
        due = min(self._router_tests_due, routers * ROUTER_TESTS_AHEAD) + routers * periods if periods else 0.0
        taken = min(short_requests, int(due))
        self._router_tests_due = due - taken
        return taken
