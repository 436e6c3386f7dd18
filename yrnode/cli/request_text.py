"""Format the result of `yrnode requests` for a terminal."""

from __future__ import annotations

import time
from collections.abc import Sequence

from yrnode.cli.table import format_bytes, format_latency, format_table
from yrnode.model.request_summary import ClientUsage, KeyUsage, LogGap, LoggedAttempt, LoggedRequest, RequestSummary
from yrnode.model.text import sanitize_text
from yrnode.relay.protocol.request_record import name_client
from yrnode.relay.protocol.token_usage import TOKEN_KINDS, uses_tokens

REQUEST_TITLES = ("time", "client", "result", "rank", "wait", "ttft", "duration", "id")
ATTEMPT_TITLES = ("attempt", "rank", "revision", "result", "began", "ttft", "duration", "events")
CLIENT_TITLES = ("client", "requests", "failed", "total duration")
KEY_TITLES = ("key", "requests", *TOKEN_KINDS)


def format_overview(summary: RequestSummary, since: float, limit: int) -> list[str]:
    lines = [f"requests since {_format_moment(since)}: {summary.count}, failed: {summary.failed_count}"]
    tables = (
        ("Failed", REQUEST_TITLES, list(map(_format_request_row, summary.failed))),
        ("Slowest", REQUEST_TITLES, list(map(_format_request_row, summary.slowest))),
        ("Busiest clients", CLIENT_TITLES, list(map(_format_client_row, summary.clients))),
        ("Tokens by key", KEY_TITLES, list(map(_format_key_row, summary.keys[:limit]))),
    )
    for heading, titles, rows in tables:
        if rows:
            lines += ["", f"{heading}:", *format_table(titles, rows)]
    if len(summary.keys) > limit:
        lines.append(f"{len(summary.keys)} keys have used tokens; -n shows more of them")
    return lines


def describe_gap(gap: LogGap) -> str:
    period = f"{_format_moment(gap.since)} to {_format_moment(gap.until)}"
    return f"the access log of {gap.node} does not cover {period}, so the sums may be too low: {gap.reason}"


def format_matches(summary: RequestSummary) -> list[str]:
    """Describe each request. There are several if a client has used an ID again, or if it is that of a trace."""
    texts = ["\n".join(_describe_request(request)) for request in summary.latest]
    if summary.count > len(texts):
        texts.append(f"{summary.count} requests have this ID; -n shows more of them")
    return ["\n\n".join(texts)]


def _describe_request(request: LoggedRequest) -> list[str]:
    facts = {
        "id": request.id,
        "time": f"{_format_moment(request.time)}, at the relay of {request.node}",
        "client": _name_client(request),
        "request": f"{request.method} {request.api}, {format_bytes(request.size)}",
        "model": request.model,
        "result": _describe_result(request),
        "last failure": request.last_failure,
        "wait": _format_time(request.wait_s),
        "TTFT": _format_time(request.ttft_s),
        "duration": _format_time(request.duration_s),
        "tokens": _describe_tokens(request),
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
    return _format_moment(request.time), _name_client(request), _describe_result(request), rank, *times, request.id


def _format_attempt_row(number: int, attempt: LoggedAttempt) -> Sequence[object]:
    result = f"{attempt.status or ''} {attempt.outcome}".strip()
    times = map(_format_time, (attempt.began_s, attempt.ttft_s, attempt.duration_s))
    return number, _name_ranks(attempt), attempt.revision.partition("-")[0], result, *times, attempt.events


def _format_client_row(usage: ClientUsage) -> Sequence[object]:
    return _name_client(usage), usage.requests, usage.failed, _format_time(usage.duration_s)


def _name_client(source: LoggedRequest | ClientUsage) -> str:
    return name_client(source.address, source.key_name or source.key)


def _format_key_row(usage: KeyUsage) -> Sequence[object]:
    sums = zip(TOKEN_KINDS, (usage.prompt_tokens, usage.cached_tokens, usage.completion_tokens), strict=True)
    cells = (_format_sum(tokens, usage.uncounted_requests.get(kind, 0)) for kind, tokens in sums)
    return usage.key_name or "(no key)", usage.requests, *cells


def _format_sum(tokens: int | None, uncounted: int) -> str:
    if tokens is None:
        return "unknown"
    if not uncounted:
        return str(tokens)
    return f"{tokens} (unknown for {uncounted} request{'s' if uncounted > 1 else ''})"


def _describe_tokens(request: LoggedRequest) -> str:
    if not uses_tokens(request.method, request.api, request.outcome, request.attempts):
        return ""
    counts = zip(TOKEN_KINDS, (request.prompt_tokens, request.cached_tokens, request.completion_tokens), strict=True)
    return ", ".join(f"{kind} unknown" if count is None else f"{count} {kind}" for kind, count in counts)


def _describe_result(request: LoggedRequest) -> str:
    return f"{request.status or ''} {request.code or request.outcome}".strip()


def _name_ranks(attempt: LoggedAttempt) -> str:
    rank = attempt.rank or attempt.group or "router"
    return f"{attempt.prefill} > {rank}" if attempt.prefill else rank


def _format_time(seconds: float | None) -> str:
    return "" if seconds is None else format_latency(seconds)


def _format_moment(wall: float) -> str:
    return time.strftime("%m-%d %H:%M:%S", time.localtime(wall))
