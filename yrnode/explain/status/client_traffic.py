"""Turn the reports of this node's relay into what its clients have got."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from yrnode.explain.status.traffic_history import TrafficHistory, TrafficSample
from yrnode.model.layout import RELAY
from yrnode.model.traffic import ClientTraffic, FailedRequest, Flow, NodeTraffic, RelayErrors, select_failed_requests
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.relay.protocol.latencies import LatencyHistogram, LatencyReport
from yrnode.relay.protocol.messages import RelayReport
from yrnode.relay.protocol.request_record import CANCELLED, COMPLETED, RequestRecord
from yrnode.relay.protocol.token_usage import UsageRow, join_rows


@dataclass
class ClientHistory:
    """Turns the totals of the relay's processes into rates."""

    _history: TrafficHistory = field(default_factory=partial(TrafficHistory, keeps_first_tokens=True))
    _total: Flow = field(default_factory=Flow)
    _read_at: float | None = None
    _latencies: Sequence[LatencyReport] = ()
    _usage: Sequence[Sequence[UsageRow]] = ()

    def add_reports(self, reports: Sequence[RelayReport], now: float) -> None:
        """Add what the relay has counted since its previous reports.

        The first reports add nothing, because an adopted relay may have counted their requests long ago.
        """
        latencies = [found for report in reports if (found := report.get("latencies"))]
        total = sum(map(_convert_latencies, latencies), Flow(errors=sum(report["errors"] for report in reports)))
        if self._read_at is not None and now > self._read_at:
            rise = total + self._total * -1
            has_restarted = min(rise.requests, rise.errors, rise.duration_s, *rise.first_tokens.values()) < 0
            counts = total if has_restarted else rise
            self._history.add_sample(RELAY, RELAY, TrafficSample(self._read_at, now, counts.drop_empty_buckets()))
        self._total = total
        self._read_at = now
        self._latencies = latencies
        # Delete in 0.8.0: the default, for a relay that 0.6.0 has started.
        self._usage = [report.get("usage", ()) for report in reports]

    def list_histograms(self) -> list[LatencyHistogram]:
        """List those of all processes. They count from the start of the relay, and so outlast the daemon."""
        return [histogram for report in self._latencies for histogram in report["histograms"]]

    def list_usage(self) -> list[UsageRow]:
        """List the tokens by key and model, for all processes together and since the start of the relay."""
        return join_rows(self._usage)

    def extend_report(self, report: NodeTraffic, now: float) -> NodeTraffic:
        """Add the figures of the relay, unless it has ceased to report."""
        if (recent := self._history.sum_groups(now).get(RELAY)) is None:
            return report
        steps = self._history.list_steps(RELAY, now)
        return replace(
            report,
            relay_errors=RelayErrors(recent.rates.errors, tuple(step.errors for step in steps)),
            clients=ClientTraffic(recent.rates, steps) if self._latencies else None,
        )


def _convert_latencies(report: LatencyReport) -> Flow:
    total = Flow(token_gaps=report["token_gaps"], token_gaps_s=report["token_gaps_s"], wait_s=report["wait_s"])
    for histogram in report["histograms"]:
        if histogram["latency"] == "ttft":
            total += Flow(first_tokens=histogram["buckets"])
        elif histogram["latency"] == "duration":
            total += Flow(requests=sum(histogram["buckets"].values()), duration_s=histogram["sum_s"])
    return total


def list_failed_requests(requests: Iterable[SampledRequest]) -> tuple[FailedRequest, ...]:
    failed = (each.record for each in requests if each.record.outcome not in (COMPLETED, CANCELLED))
    return select_failed_requests(map(_summarize_request, failed))


def _summarize_request(record: RequestRecord) -> FailedRequest:
    last = record.attempts[-1] if record.attempts else None
    return FailedRequest(
        id=record.id,
        time=record.time,
        api=record.api,
        model=record.model,
        status=record.status,
        outcome=record.outcome,
        code=record.code,
        rank=(last.rank or last.group) if last else "",
        duration_s=record.duration_s,
        is_error=record.is_error,
    )
