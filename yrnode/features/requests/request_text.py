"""Format the result of `yrnode requests` for a terminal."""

from __future__ import annotations

import time
from collections.abc import Sequence

from yrnode.cli.table import format_bytes, format_latency, format_table
from yrnode.config.cluster import Cluster
from yrnode.features.requests.rank_logs import list_log_commands
from yrnode.features.requests.usage_text import format_top_usage
from yrnode.model.request_summary import ClientUsage, LoggedAttempt, LoggedRequest, RequestSummary
from yrnode.model.text import sanitize_text
from yrnode.relay.protocol.request_record import OPEN, QUEUED, WAITING, name_client
from yrnode.relay.protocol.token_usage import TOKEN_KINDS, uses_tokens

REQUEST_TITLES = ("time", "client", "result", "rank", "wait", "ttft", "duration", "id")
ATTEMPT_TITLES = ("attempt", "rank", "revision", "result", "began", "ttft", "duration", "events", "load")
OPEN_TITLES = ("time", "client", "stage", "rank", "age", "tokens", "id")
CLIENT_TITLES = ("client", "requests", "failed", "open", "total duration", "hit rate")
_CANCEL_HINT = "to end requests: yrnode requests --cancel ID, or --cancel --client ADDRESS"


def format_overview(summary: RequestSummary, since: float, limit: int) -> list[str]:
    lines = [f"requests since {_format_moment(since)}: {summary.count}, failed: {summary.failed_count}"]
    if summary.open_count:
        lines[0] += f", still open: {summary.open_count}"
    if summary.open:
        lines += [*_format_tables(("Open", OPEN_TITLES, list(map(_format_open_row, summary.open)))), _CANCEL_HINT]
    lines += _format_tables(
        ("Failed", REQUEST_TITLES, list(map(_format_request_row, summary.failed))),
        ("Slowest", REQUEST_TITLES, list(map(_format_request_row, summary.slowest))),
        ("Busiest clients", CLIENT_TITLES, list(map(_format_client_row, summary.clients))),
    )
    return lines + format_top_usage(summary, limit)


def format_open(summary: RequestSummary, *, were_cancelled: bool) -> list[str]:
    lines = [f"{'cancelled' if were_cancelled else 'open'} requests: {summary.open_count}"]
    if summary.open:
        lines += ["", *format_table(OPEN_TITLES, list(map(_format_open_row, summary.open)))]
    if summary.open_count > len(summary.open) and not were_cancelled:
        lines.append("these are the oldest; -n shows more of them")
    if summary.open and not were_cancelled:
        lines.append(_CANCEL_HINT)
    clients = [(_name_client(each), each.open_requests, _format_time(each.duration_s)) for each in summary.clients]
    return lines + _format_tables(("By client", ("client", "requests", "total age"), clients))


def _format_tables(*tables: tuple[str, Sequence[str], Sequence[Sequence[object]]]) -> list[str]:
    """Format each table that has rows, below its heading."""
    parts = (["", f"{heading}:", *format_table(titles, rows)] for heading, titles, rows in tables if rows)
    return [line for part in parts for line in part]


def format_matches(summary: RequestSummary, cluster: Cluster) -> list[str]:
    """Describe each request. There are several if a client has used an ID again, or if it is that of a trace."""
    texts = ["\n".join(_describe_request(request, cluster)) for request in (*summary.open, *summary.latest)]
    if (count := summary.open_count + summary.count) > len(texts):
        texts.append(f"{count} requests have this ID; -n shows more of them")
    return ["\n\n".join(texts)]


def _describe_request(request: LoggedRequest, cluster: Cluster) -> list[str]:
    facts = {
        "id": request.id,
        "time": f"{_format_moment(request.time)}, at the relay of {request.node}",
        "client": _name_client(request),
        "request": f"{request.method} {request.api}, {format_bytes(request.size)}",
        "model": request.model,
        "result": _describe_result(request),
        "last failure": request.last_failure,
        "wait": _format_time(request.wait_s),
        "no free seat": request.wait_cause,
        "TTFT": _format_time(request.ttft_s),
        "duration": _format_time(request.duration_s),
        "tokens": _describe_tokens(request),
        "finish reason": request.finish_reason,
        "traceparent": request.traceparent,
    }
    width = max(map(len, facts))
    lines = [f"{name:<{width}}  {sanitize_text(value)}" for name, value in facts.items() if value]
    rows = [_format_attempt_row(number, attempt) for number, attempt in enumerate(request.attempts, 1)]
    if not rows:
        return lines
    commands = (f"  {sanitize_text(command)}" for command in list_log_commands(request, cluster))
    return [*lines, "", *format_table(ATTEMPT_TITLES, rows), "", "to see the logs of that time:", *commands]


def _format_request_row(request: LoggedRequest) -> Sequence[object]:
    rank = _name_ranks(request.attempts[-1]) if request.attempts else ""
    times = map(_format_time, (request.wait_s, request.ttft_s, request.duration_s))
    return _format_moment(request.time), _name_client(request), _describe_result(request), rank, *times, request.id


def _format_open_row(request: LoggedRequest) -> Sequence[object]:
    rank = "" if request.stage in (QUEUED, WAITING) else _name_ranks(request.attempts[-1])
    tokens = "" if request.completion_tokens is None else request.completion_tokens
    age = _format_time(request.duration_s)
    return _format_moment(request.time), _name_client(request), request.stage, rank, age, tokens, request.id


def _format_attempt_row(number: int, attempt: LoggedAttempt) -> Sequence[object]:
    result = f"{attempt.status or ''} {attempt.outcome}".strip()
    times = map(_format_time, (attempt.began_s, attempt.ttft_s, attempt.duration_s))
    load = f"{attempt.load} of {attempt.capacity}" if attempt.capacity else ""
    return number, _name_ranks(attempt), attempt.revision.partition("-")[0], result, *times, attempt.events, load


def _format_client_row(usage: ClientUsage) -> Sequence[object]:
    counts = usage.requests, usage.failed, usage.open_requests
    hit_rate = f"{usage.cached_tokens / usage.prompt_tokens:.0%}" if usage.prompt_tokens else ""
    return _name_client(usage), *counts, _format_time(usage.duration_s), hit_rate


def _name_client(source: LoggedRequest | ClientUsage) -> str:
    return name_client(source.address, source.key_name or source.key)


def _describe_tokens(request: LoggedRequest) -> str:
    if not uses_tokens(request.method, request.api, request.outcome, request.attempts):
        return ""
    counts = zip(TOKEN_KINDS, (request.prompt_tokens, request.cached_tokens, request.completion_tokens), strict=True)
    return ", ".join(f"{kind} unknown" if count is None else f"{count} {kind}" for kind, count in counts)


def _describe_result(request: LoggedRequest) -> str:
    if request.outcome == OPEN:
        return f"still open, {request.stage}"
    return f"{request.status or ''} {request.code or request.outcome}".strip()


def _name_ranks(attempt: LoggedAttempt) -> str:
    rank = attempt.rank or attempt.group or "router"
    return f"{attempt.prefill} > {rank}" if attempt.prefill else rank


def _format_time(seconds: float | None) -> str:
    return "" if seconds is None else format_latency(seconds)


def _format_moment(wall: float) -> str:
    return time.strftime("%m-%d %H:%M:%S", time.localtime(wall))
