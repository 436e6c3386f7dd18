"""Add up the latencies of one process since its start. Unlike the daemon's sample, these figures are exact."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Literal, TypedDict

from yrnode.relay.protocol.paths import INFERENCE_PATHS, may_reach_engine
from yrnode.relay.protocol.request_record import COMPLETED, RequestRecord

BOUNDS_S = (
    *(0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75),
    *(1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0, 640.0, 2560.0),
)
"""The upper bounds of the buckets. They are vLLM's for TTFT, so that clients' and ranks' medians compare."""
BUCKETS = (*map(str, BOUNDS_S), "+Inf")
OTHER = "other"
"""The label of an unknown path or model."""
Latency = Literal["ttft", "tpot", "duration"]


class LatencyHistogram(TypedDict):
    latency: Latency
    api: str
    model: str
    buckets: dict[str, int]
    """The number of requests in each bucket, by its upper bound. The counts are not cumulative."""
    sum_s: float


class LatencyReport(TypedDict):
    histograms: list[LatencyHistogram]


class LatencyTotals:
    """The latencies of the clients' inference requests."""

    def __init__(self) -> None:
        self._histograms: dict[tuple[Latency, str, str], _Histogram] = defaultdict(_Histogram)

    def add(self, record: RequestRecord, served_models: Iterable[Sequence[str]]) -> None:
        """Add the latencies of an ended request."""
        if not is_timed(record):
            return
        api = record.api if record.api in INFERENCE_PATHS else OTHER
        model = name_model(record.model, served_models)
        if record.ttft_s is not None:
            self._histograms["ttft", api, model].observe(record.ttft_s)
        if record.outcome != COMPLETED:
            return
        self._histograms["duration", api, model].observe(record.duration_s)
        gaps, gaps_s = count_token_gaps(record)
        if gaps:
            self._histograms["tpot", api, model].observe(gaps_s / gaps)

    def add_report(self, report: LatencyReport) -> None:
        """Add the latencies of another process."""
        for other in report["histograms"]:
            histogram = self._histograms[other["latency"], other["api"], other["model"]]
            histogram.sum_s += other["sum_s"]
            for position, bound in enumerate(BUCKETS):
                histogram.counts[position] += other["buckets"].get(bound, 0)

    def build_report(self) -> LatencyReport:
        histograms = [
            LatencyHistogram(
                latency=latency,
                api=api,
                model=model,
                buckets=dict(zip(BUCKETS, histogram.counts, strict=True)),
                sum_s=histogram.sum_s,
            )
            for (latency, api, model), histogram in self._histograms.items()
        ]
        return LatencyReport(histograms=histograms)


def is_timed(record: RequestRecord) -> bool:
    """Return whether the request counts for the latencies."""
    return record.is_inference and may_reach_engine(record.method, record.api)


def find_bucket(seconds: float) -> int:
    """Return the position in `BUCKETS`."""
    return bisect_left(BOUNDS_S, seconds)


def count_token_gaps(record: RequestRecord) -> tuple[int, float]:
    """Return the number of the times between two tokens of a completed stream, and their total length."""
    if record.ttft_s is None or (gaps := _count_tokens(record) - 1) <= 0:
        return 0, 0.0
    return gaps, record.duration_s - record.ttft_s


def name_model(model: str, served_models: Iterable[Sequence[str]]) -> str:
    """Return the label of a request's model.

    `served_models` has the model names of each group. Only these become labels, so that a client cannot create any.
    """
    for names in served_models:
        if model in names:
            return model
    return OTHER


class _Histogram:
    def __init__(self) -> None:
        self.counts = [0] * len(BUCKETS)
        self.sum_s = 0.0

    def observe(self, seconds: float) -> None:
        self.counts[find_bucket(seconds)] += 1
        self.sum_s += seconds


def _count_tokens(record: RequestRecord) -> int:
    """Return a stream's output tokens. Without a usage, count its events but the closing one and a chat's role."""
    if record.completion_tokens is not None:
        return record.completion_tokens
    return record.events - (2 if record.api.endswith("/chat/completions") else 1)
