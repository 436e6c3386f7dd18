"""Records of requests, as the relay finishes them."""

from dataclasses import replace

from yrnode.explain.status.logged_traffic import LoggedTraffic
from yrnode.relay.protocol.latencies import LatencyTotals
from yrnode.relay.protocol.request_record import COMPLETED, RequestRecord


def create_stream(**changes):
    """A completed stream with its first token after 2 s, and 10 more tokens of 50 ms each."""
    record = RequestRecord(
        "id",
        1_700_000_000.0,
        "192.0.2.77",
        method="POST",
        api="/v1/completions",
        model="m",
        is_inference=True,
        is_stream=True,
        status=200,
        outcome=COMPLETED,
        ttft_s=2.0,
        duration_s=2.5,
        completion_tokens=11,
    )
    return replace(record, **changes)


def create_report(*records, cpu_s=1.0, **changes):
    """The report of a process that has finished these records since its start."""
    latencies = LatencyTotals()
    for record in records:
        latencies.add(record, [["m"]])
    return {
        "counts": {},
        "convictions": [],
        "buffered_bytes": 0,
        "cpu_s": cpu_s,
        "refusals": {},
        "latencies": latencies.build_report(),
        "dropped_lines": {"flood": 0, "disk": 0, "error": ""},
        "is_overloaded": False,
        "has_certificate": False,
        "reached_limits": [],
        "busiest_clients": {},
        "samples": [],
        "running": {"groups": [], "compared": [], "silent": [], "by_key": {}},
        "usage": [],
        "longest_waits": [],
        "reported_at": cpu_s,
        "replacements": 0,
        "keys_digest": "",
        **changes,
    }


def add_logged_records(report, records, now):
    """Return a node's report with these records in its access log."""
    traffic = LoggedTraffic()
    traffic.add_records(records, now)
    failures = {"failed_count": traffic.count_failures(), "failed_requests": traffic.list_failures()}
    return replace(report, clients=traffic.sum_traffic(now), **failures)
