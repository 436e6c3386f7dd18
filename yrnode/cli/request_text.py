"""Format the result of `yrnode requests` for a terminal."""

from __future__ import annotations

import time
from collections.abc import Sequence

from yrnode.cli.table import format_bytes, format_latency, format_table
from yrnode.model.request_summary import ClientUsage, LoggedAttempt, LoggedRequest, RequestSummary
from yrnode.model.text import sanitize_text
from yrnode.relay.protocol.request_record import name_client

REQUEST_TITLES = ("time", "client", "result", "rank", "wait", "ttft", "duration", "id")
ATTEMPT_TITLES = ("attempt", "rank", "revision", "result", "began", "ttft", "duration", "events")
CLIENT_TITLES = ("client", "requests", "failed", "total duration")


def format_overview(summary: RequestSummary, since: float) -> list[str]:
    lines = [f"requests since {_format_moment(since)}: {summary.count}, failed: {summary.failed_count}"]
    tables = (
        ("Failed", REQUEST_TITLES, list(map(_format_request_row, summary.failed))),
        ("Slowest", REQUEST_TITLES, list(map(_format_request_row, summary.slowest))),
        ("Busiest clients", CLIENT_TITLES, list(map(_format_client_row, summary.clients))),
    )
    for heading, titles, rows in tables:
        if rows:
            lines += ["", f"{heading}:", *format_table(titles, rows)]
    return lines


def format_matches(summary: RequestSummary) -> list[str]:
    """Describe each request. There are several if a client has used an ID again, or if it is that of a trace."""
    texts = ["\n".join(_describe_request(request)) for request in summary.latest]
    if summary.count > len(texts):
        texts.append(f"{summary.count} requests have this ID; -n shows more of them")
    return ["\n\n".join(texts)]


def _describe_request(request: LoggedRequest) -> list[str]:
    tokens = {"prompt": request.prompt_tokens, "completion": request.completion_tokens}
    facts = {
        "id": request.id,
        "time": f"{_format_moment(request.time)}, at the relay of {request.node}",
        "client": name_client(request.address, request.key),
        "request": f"{request.method} {request.api}, {format_bytes(request.size)}",
        "model": request.model,
        "result": _describe_result(request),
        "last failure": request.last_failure,
        "wait": _format_time(request.wait_s),
        "TTFT": _format_time(request.ttft_s),
        "duration": _format_time(request.duration_s),
        "tokens": ", ".join(f"{count} {kind}" for kind, count in tokens.items() if count is not None),
        "finish reason": request.finish_reason,
        "traceparent": request.traceparent,
    }
    width = max(map(len, facts))
    lines = [f"{name:<{width}}  {sanitize_text(value)}" for name, value in facts.items() if value]
    rows = [_format_attempt_row(number, attempt) for number, attempt in enumerate(request.attempts, 1)]
    return [*lines, "", *format_table(ATTEMPT_TITLES, rows)] if rows else lines


def _format_request_row(request: LoggedRequest) -> Sequence[object]:
    rank = _name_ranks(request.attempts[-1]) if request.attempts else ""
    times = map(_format_time, (request.wait_s, request.ttft_s, request.duration_s))
    client = name_client(request.address, request.key)
    return _format_moment(request.time), client, _describe_result(request), rank, *times, request.id


def _format_attempt_row(number: int, attempt: LoggedAttempt) -> Sequence[object]:
    result = f"{attempt.status or ''} {attempt.outcome}".strip()
    times = map(_format_time, (attempt.began_s, attempt.ttft_s, attempt.duration_s))
    return number, _name_ranks(attempt), attempt.revision.partition("-")[0], result, *times, attempt.events


def _format_client_row(usage: ClientUsage) -> Sequence[object]:
    return name_client(usage.address, usage.key), usage.requests, usage.failed, _format_time(usage.duration_s)


def _describe_result(request: LoggedRequest) -> str:
    return f"{request.status or ''} {request.code or request.outcome}".strip()


def _name_ranks(attempt: LoggedAttempt) -> str:
    rank = attempt.rank or attempt.group or "router"
    return f"{attempt.prefill} > {rank}" if attempt.prefill else rank


def _format_time(seconds: float | None) -> str:
    return "" if seconds is None else format_latency(seconds)


def _format_moment(wall: float) -> str:
    return time.strftime("%m-%d %H:%M:%S", time.localtime(wall))
