"""The page /metrics, with vLLM's names and labels."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from yrnode.fake_vllm.options import RELEASE

LABELS = ("engine", "model_name")
BUCKETS = (1, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384, float("inf"))
SECONDS = (0.01, 0.02, 0.04, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 40, 160, float("inf"))
HISTOGRAMS = {
    "iteration_tokens_total": (BUCKETS, "Histogram of number of tokens per engine_step."),
    "time_to_first_token_seconds": (SECONDS, "Times to the first token."),
    "inter_token_latency_seconds": (SECONDS, "Times between two tokens."),
    "request_params_max_tokens": ((1, float("inf")), "The max_tokens of finished requests."),
}
FINISH_REASONS = ("stop", "length", "abort", "error", "repetition")
WAITING_REASONS = ("capacity", "deferred")
SLEEP_STATES = {"awake": None, "weights_offloaded": 1, "discard_all": 2}
"""The labels of the sleep state metric, each with the level of sleep in which its value is 1."""
GAUGES = {
    "num_requests_running": ("running", "Number of requests in model execution batches."),
    "num_requests_waiting": ("waiting", "Number of requests waiting to be processed."),
    "kv_cache_usage_perc": ("usage", "KV-cache usage. 1 means 100 percent usage."),
}
ENGINE_COUNTERS = {
    "estimated_flops_per_gpu": ("flops", "Estimated operations. It stays 0 without --enable-mfu-metrics."),
    "prefix_cache_queries": ("local_queries", "Prefix cache queries, in tokens."),
    "prefix_cache_hits": ("local_hits", "Prefix cache hits, in tokens."),
    "external_prefix_cache_queries": ("external_queries", "External prefix cache queries, in tokens."),
    "external_prefix_cache_hits": ("external_hits", "External prefix cache hits, in tokens."),
    "num_preemptions": ("preemptions", "Cumulative number of preemptions."),
    "prompt_tokens": ("prompt", "Number of prefill tokens processed."),
    "generation_tokens": ("generation", "Number of generation tokens processed."),
}


@dataclass
class EngineMetrics:
    """The metrics of one engine. The API server counts the tokens, the engine publishes `stats`."""

    rank: int
    created: float = field(default_factory=time.time)
    stats: dict[str, float] = field(default_factory=dict)
    tokens: Counter[str] = field(default_factory=Counter)
    finished: Counter[str] = field(default_factory=Counter)
    buckets: Counter[tuple[str, float]] = field(default_factory=Counter)
    """The counts of the histograms' buckets, by histogram and upper bound."""
    sums: dict[str, float] = field(default_factory=dict)
    sleep_level: int | None = None

    def count_step(self, prompt_tokens: int, generated_tokens: int) -> None:
        self.tokens.update(prompt=prompt_tokens, generation=generated_tokens)
        self.observe("iteration_tokens_total", prompt_tokens + generated_tokens)

    def observe(self, histogram: str, value: float) -> None:
        limits, _ = HISTOGRAMS[histogram]
        self.buckets[histogram, next(limit for limit in limits if value <= limit)] += 1
        self.sums[histogram] = self.sums.get(histogram, 0.0) + value


class MetricsPage(Collector):
    """The metrics of all engines of one API server."""

    def __init__(self, model_name: str, engines: list[EngineMetrics]) -> None:
        self._model_name = model_name
        self._engines = engines

    def render(self, with_engines: bool, http_requests: Collector) -> str:
        registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        registry.register(http_requests)
        if with_engines:
            registry.register(self)
        return generate_latest(registry).decode()

    def collect(self) -> Iterator[Metric]:
        for name, (stat, text) in GAUGES.items():
            gauge = GaugeMetricFamily(f"vllm:{name}", text, labels=LABELS)
            for engine in self._engines:
                gauge.add_metric(self._get_labels(engine), engine.stats.get(stat, 0))
            yield gauge
        yield from self._collect_states()
        for name, (stat, text) in ENGINE_COUNTERS.items():
            counter = CounterMetricFamily(f"vllm:{name}", text, labels=LABELS)
            for engine in self._engines:
                value = engine.stats.get(stat, engine.tokens[stat])
                counter.add_metric(self._get_labels(engine), value, created=engine.created)
            yield counter
        text = "Count of successfully processed requests."
        finished = CounterMetricFamily("vllm:request_success", text, labels=[*LABELS, "finished_reason"])
        for engine in self._engines:
            for reason in FINISH_REASONS:
                finished.add_metric([*self._get_labels(engine), reason], engine.finished[reason])
        yield finished
        yield from self._collect_histograms()

    def _collect_histograms(self) -> Iterator[Metric]:
        for name, (limits, text) in HISTOGRAMS.items():
            histogram = HistogramMetricFamily(f"vllm:{name}", text, labels=LABELS)
            bounds = [*(str(float(limit)) for limit in limits[:-1]), "+Inf"]
            for engine in self._engines:
                counts = itertools.accumulate(engine.buckets[name, limit] for limit in limits)
                buckets = list(zip(bounds, counts, strict=True))
                histogram.add_metric(self._get_labels(engine), buckets, engine.sums.get(name, 0.0))
            yield histogram

    def _collect_states(self) -> Iterator[Metric]:
        text = "Number of waiting requests by reason."
        waiting = GaugeMetricFamily("vllm:num_requests_waiting_by_reason", text, labels=[*LABELS, "reason"])
        sleep = GaugeMetricFamily("vllm:engine_sleep_state", "Engine sleep state.", labels=[*LABELS, "sleep_state"])
        for engine in self._engines:
            for reason in WAITING_REASONS:
                waiting.add_metric([*self._get_labels(engine), reason], engine.stats.get(reason, 0))
            for state, level in SLEEP_STATES.items():
                sleep.add_metric([*self._get_labels(engine), state], engine.sleep_level == level)
        yield from (waiting, sleep) if RELEASE >= (0, 23) else (sleep,)

    def _get_labels(self, engine: EngineMetrics) -> list[str]:
        return [str(engine.rank), self._model_name]
