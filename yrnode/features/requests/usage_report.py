"""Build the report of the usage from the entries of all nodes."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime, timedelta
from itertools import pairwise
from typing import Any, NamedTuple

from yrnode.features.requests.log_usage import Rows, add_counts, list_rows, subtract_rows
from yrnode.features.requests.node_usage import HourSplit, NodeUsage
from yrnode.features.requests.usage_entries import (
    GAP_CAUSES,
    HOUR_S,
    LOG_GAPS,
    DamagedEntry,
    Sums,
    UsageCounts,
    UsageEntry,
    floor_hour,
    select_latest,
)
from yrnode.model.request_summary import DayUsage, KeyUsage, LogGap, ModelUsage, UsageReport
from yrnode.relay.protocol.token_usage import TOKEN_KINDS
from yrnode.util.moments import DAY_S

_MAX_PAUSE_S = 60.0
"""Gaps with one cause are shown as one if they are this close. Each process of a relay has its own."""


@dataclass(frozen=True)
class UsagePeriod:
    """The period and the key of a report. `until` may be in the future."""

    since: float
    until: float
    now: float
    key: str = ""
    by_day: bool = False


class _Limit(NamedTuple):
    """Where the sums of a period or a day begin or end."""

    wanted: float
    moment: float
    """The wanted time, or the beginning of its hour if the logs cannot split that."""
    entries_since: float
    """The entries from this time on belong to the time after the limit, except for the rows in `splits`."""
    splits: Sequence[bytes] = ()


def list_midnights(since: float, until: float) -> Iterator[float]:
    """Yield the beginnings of the local days between two times."""
    day = date.fromtimestamp(since)
    while (midnight := datetime.combine(day := day + timedelta(1), datetime.min.time()).timestamp()) < until:
        yield midnight


def list_odd_midnights(since: float, until: float) -> tuple[int, ...]:
    """Return `UsageQuery.midnights` for a period."""
    midnights = list_midnights(max(since, until - 2 * 366 * DAY_S), until)
    return tuple(sorted({int(midnight % DAY_S) for midnight in midnights if midnight % HOUR_S}))


def build_report(nodes: Sequence[NodeUsage], period: UsagePeriod, further: Rows | None = None) -> UsageReport:
    """Add up each entry once, however many nodes have it. `further` has usage without times, which no day gets."""
    entries = select_latest(entry for node in nodes for entry in (*node.entries, *node.pending_gaps))
    hours = [entry for entry in entries if not entry.gap]
    limits = _place_limits(_list_wanted(hours, period), hours, [s for node in nodes for s in node.splits], period.now)
    parts, damaged = _sum_parts(hours, limits)
    total: Rows = dict(further or {})
    days = []
    for (first, last), rows in zip(pairwise(limits), parts, strict=True):
        for labels, counts in rows.items():
            add_counts(total, labels, counts)
        if period.by_day and (keys := _list_keys(rows, period.key)):
            day = date.fromtimestamp(first.wanted)
            days.append(DayUsage(day.isoformat(), first.moment, _close_end(last.moment, period), keys))
    since, until = limits[0].moment, limits[-1].moment
    gaps = _join_gaps(entry for entry in entries if entry.gap) + damaged
    keys = _list_keys(total, period.key)
    return UsageReport(
        since,
        _close_end(until, period),
        is_rounded=any(limit.moment != limit.wanted for limit in limits),
        lost_count=sum(key.lost_requests for key in keys),
        keys=keys,
        days=days,
        gaps=list(_clip_gaps(gaps, since, period)),
    )


def _close_end(until: float, period: UsagePeriod) -> float:
    return max(period.now, period.since) if math.isinf(until) else until


def _list_wanted(hours: Sequence[UsageEntry], period: UsagePeriod) -> list[float]:
    """List the limits of the period, and between them those of each day that has entries."""
    midnights: set[float] = set()
    for since, until in {(entry.since, entry.until) for entry in hours} if period.by_day else ():
        midnights.update(list_midnights(max(0.0, since - DAY_S - HOUR_S), until + DAY_S + HOUR_S))
    return [period.since, *sorted(at for at in midnights if period.since < at < period.until), period.until]


def _place_limits(
    wanted: Sequence[float], hours: Iterable[UsageEntry], splits: Sequence[HourSplit], now: float
) -> list[_Limit]:
    """Round a limit down unless the logs split all entries of its hour. Two reports round a common limit alike."""
    by_hour: dict[float, list[UsageEntry]] = defaultdict(list)
    for entry in hours:
        by_hour[floor_hour(entry.since)].append(entry)
    limits: list[_Limit] = []
    for moment in reversed(wanted):
        hour = moment if math.isinf(moment) else floor_hour(moment)
        crossed = {entry.id for entry in by_hour.get(hour, ()) if entry.since < moment < entry.until}
        own = [split for split in splits if split.moment == moment]
        if limits and limits[-1].moment < moment:
            limits.append(_Limit(moment, hour, hour))
        elif not crossed or moment > now:
            limits.append(_Limit(moment, moment, moment))
        elif crossed <= {name for split in own for name in split.entry_ids}:
            limits.append(_Limit(moment, moment, hour, [split.rows for split in own]))
        else:
            limits.append(_Limit(moment, hour, hour))
    return limits[::-1]


def _sum_parts(hours: Iterable[UsageEntry], limits: Sequence[_Limit]) -> tuple[list[Rows], list[LogGap]]:
    """Return the usage between each two limits, and a gap for each entry that is damaged."""
    beginnings = [limit.entries_since for limit in limits]
    sums = [Sums(*limit.splits) for limit in limits[1:]]
    damaged = []
    for entry in hours:
        if 0 < (number := bisect_right(beginnings, entry.since)) < len(limits):
            try:
                sums[number - 1].add(entry.rows)
            except DamagedEntry:
                damaged.append(
                    LogGap(entry.node, entry.since, entry.until, "the stored sums of this hour are damaged")
                )
    rows = ({labels: list(counts) for labels, counts in part.unpack().items()} for part in sums)
    return [subtract_rows(part, list_rows(first.splits)) for first, part in zip(limits, rows, strict=False)], damaged


def _list_keys(rows: Rows, wanted_key: str) -> list[KeyUsage]:
    by_key: dict[str, dict[str, UsageCounts]] = defaultdict(dict)
    for (key, model), row in rows.items():
        counts = UsageCounts._make(row)
        if (counts.requests or counts.lost) and wanted_key.casefold() in ("", key.casefold()):
            by_key[key][model] = counts
    keys = []
    for key, total in _sort_by_tokens({key: _add_up(models) for key, models in by_key.items()}):
        models = [ModelUsage(model, *_list_fields(counts)) for model, counts in _sort_by_tokens(by_key[key])]
        keys.append(KeyUsage(key, *_list_fields(total), models))
    return keys


def _add_up(models: Mapping[str, UsageCounts]) -> UsageCounts:
    return UsageCounts._make(map(sum, zip(*models.values(), strict=True)))


def _sort_by_tokens(named: Mapping[str, UsageCounts]) -> list[tuple[str, UsageCounts]]:
    return sorted(named.items(), key=lambda item: (-item[1].prompt - item[1].completion, item[0]))


def _list_fields(counts: UsageCounts) -> tuple[int, Any, Any, Any, dict[str, int], int]:
    """Return the fields that a key and a model share. A sum is None if each of its requests lacks the count."""
    unknown = counts.unknown_prompt, counts.unknown_cached, counts.unknown_completion
    sums = zip((counts.prompt, counts.cached, counts.completion), unknown, strict=True)
    prompt, cached, completion = (None if 0 < counts.requests <= lacking else total for total, lacking in sums)
    uncounted = {kind: lacking for kind, lacking in zip(TOKEN_KINDS, unknown, strict=True) if lacking}
    return counts.requests, prompt, cached, completion, uncounted, counts.lost


def convert_keys(keys: Iterable[KeyUsage], model: str) -> Rows:
    """Return the rows of keys whose models are not known."""
    return {
        (key.key_name, model): [
            key.requests,
            *(tokens or 0 for tokens in (key.prompt_tokens, key.cached_tokens, key.completion_tokens)),
            *(key.uncounted_requests.get(kind, 0) for kind in TOKEN_KINDS),
            key.lost_requests,
        ]
        for key in keys
    }


def _join_gaps(gaps: Iterable[UsageEntry]) -> list[LogGap]:
    joined: list[tuple[LogGap, int]] = []
    last_cause = None
    for gap in sorted(gaps, key=lambda gap: (gap.node, gap.gap, gap.since)):
        # A log that is off has a gap in each hour with a request.
        pause_s = DAY_S if gap.gap == "off" else _MAX_PAUSE_S if gap.gap in LOG_GAPS else 0.0
        if (gap.node, gap.gap) == last_cause and gap.since - joined[-1][0].until <= pause_s:
            earlier, requests = joined.pop()
            joined.append((replace(earlier, until=max(earlier.until, gap.until)), requests + gap.requests))
        else:
            reason = GAP_CAUSES.get(gap.gap, gap.gap)
            joined.append((LogGap(gap.node, gap.since, gap.until, reason, gap.gap not in LOG_GAPS), gap.requests))
        last_cause = gap.node, gap.gap
    return [replace(gap, reason=f"{gap.reason} (requests: {count})") if count else gap for gap, count in joined]


def _clip_gaps(gaps: Iterable[LogGap], rounded_since: float, period: UsagePeriod) -> Iterator[LogGap]:
    for gap in gaps:
        since = max(gap.since, rounded_since if gap.lacks_tokens else period.since)
        if since <= (until := min(gap.until, period.until)):
            yield replace(gap, since=since, until=until)
