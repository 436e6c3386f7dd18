"""Format the usage for a terminal."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from yrnode.cli.table import format_table
from yrnode.model.request_summary import KeyUsage, LogGap, ModelUsage, UsageReport
from yrnode.relay.protocol.token_usage import TOKEN_KINDS

MODEL_TITLES = ("key", "model")
SUM_TITLES = ("requests", *TOKEN_KINDS)
_Row = tuple[Sequence[str], KeyUsage | ModelUsage]
"""The labels of a row, and its sums."""


def format_usage(report: UsageReport) -> list[str]:
    """Format the whole report."""
    lines = [_describe_period(report)]
    if not report.keys:
        return [*lines, "no request has used tokens"]
    by_model = _format_rows("Tokens by key and model", MODEL_TITLES, _list_models(report.keys))
    return [*lines, *by_model, *_format_days(report)]


def format_top_usage(report: UsageReport, limit: int) -> list[str]:
    """Format the keys that have used the most, for the end of the overview."""
    keys = report.keys[:limit]
    lines = _format_rows("Tokens by key", ("key",), [((_name_key(key),), key) for key in keys])
    if len({model.model for key in report.keys for model in key.models}) > 1:
        lines += _format_rows("Tokens by key and model", MODEL_TITLES, _list_models(keys))
    if len(report.keys) > limit:
        lines.append(f"{len(report.keys)} keys have used tokens; --usage shows all of them")
    lines += _format_days(report)
    return [*lines, "", _describe_period(report)] if report.is_rounded else lines


def _describe_period(report: UsageReport) -> str:
    line = f"usage from {_format_moment(report.usage_since or 0)} to {_format_moment(report.usage_until or 0)}"
    reason = "rounded down to whole hours of UTC where no access log has the hour"
    return f"{line}, {reason}" if report.is_rounded else line


def _format_days(report: UsageReport) -> list[str]:
    rows = [((day.day, *labels), sums) for day in report.days for labels, sums in _list_models(day.keys)]
    return _format_rows("Tokens by day", ("day", *MODEL_TITLES), rows)


def _list_models(keys: Sequence[KeyUsage]) -> list[_Row]:
    return [((_name_key(key), model.model), model) for key in keys for model in key.models]


def _name_key(usage: KeyUsage) -> str:
    return usage.key_name or "(no key)"


def _format_rows(heading: str, labels: Sequence[str], rows: Sequence[_Row]) -> list[str]:
    """Format a table below its heading. It has a column for lost requests only if there are any."""
    if not rows:
        return []
    titles = [*labels, *SUM_TITLES, "lost"]
    width = len(titles) if any(sums.lost_requests for _, sums in rows) else len(titles) - 1
    cells = [[*names, sums.requests, *_format_tokens(sums), sums.lost_requests][:width] for names, sums in rows]
    return ["", f"{heading}:", *format_table(titles[:width], cells)]


def _format_tokens(usage: KeyUsage | ModelUsage) -> list[str]:
    sums = zip(TOKEN_KINDS, (usage.prompt_tokens, usage.cached_tokens, usage.completion_tokens), strict=True)
    return [_format_sum(tokens, usage.uncounted_requests.get(kind, 0)) for kind, tokens in sums]


def _format_sum(tokens: int | None, uncounted: int) -> str:
    if tokens is None:
        return "unknown"
    if not uncounted:
        return str(tokens)
    return f"{tokens} (unknown for {uncounted} request{'s' if uncounted > 1 else ''})"


def describe_gap(gap: LogGap) -> str:
    period = f"{_format_moment(gap.since)} to {_format_moment(gap.until)}"
    if gap.lacks_tokens:
        return f"the sums of {gap.node} may be too low from {period}: {gap.reason}"
    return (
        f"the access log of {gap.node} does not cover {period}, which affects only the lists and counts: {gap.reason}"
    )


def describe_missing_nodes(report: UsageReport) -> Iterator[str]:
    for node, error in report.missing_nodes.items():
        copied_at = report.copied_nodes.get(node)
        copy = f"; the sums have its usage until {_format_moment(copied_at)}, from a copy" if copied_at else ""
        yield f"the requests of {node} are missing: {error}{copy}"
    for node, error in report.unread_copies.items():
        yield f"{node} was not read, and may have copies of usage that other nodes have lost: {error}"


def _format_moment(wall: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(wall))
