"""Build the JSON of `GET /availability`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from yrnode.api.timestamps import format_timestamp
from yrnode.api.traffic import Reports, build_relays
from yrnode.features.availability.report import (
    compute_availability,
    list_requests_in_flight,
    select_window,
    sum_seconds,
)
from yrnode.model.availability import Interval, IntervalCause, ServingLevel, Timeline

if TYPE_CHECKING:
    from yrnode.interface.availability import AvailabilityJson, DisturbedTimeJson, IntervalCauseJson, IntervalJson

DEFAULT_WINDOW_S = 7 * 86400


def build_availability(
    cluster: str, timeline: Timeline, since: float, until: float, *, is_synced: bool, reports: Reports | None = None
) -> AvailabilityJson:
    """Sum up the timeline between `since` and `until`, which are wall seconds."""
    window = select_window(timeline, since, until)
    counts = list_requests_in_flight(window)
    return {
        "cluster": cluster,
        "since": format_timestamp(window[0].since if window else until),
        "until": format_timestamp(until),
        "percent": _round_percent(compute_availability(window)),
        "percent_without_planned": _round_percent(compute_availability(window, counts_planned=False)),
        "requests_in_flight": sum(filter(None, counts)),
        "incidents_without_count": counts.count(None),
        "relays": build_relays(reports or {}),
        "serving_s": round(sum_seconds(window, ServingLevel.SERVING), 1),
        "reduced": _build_disturbed_time(window, ServingLevel.REDUCED),
        "not_serving": _build_disturbed_time(window, ServingLevel.NOT_SERVING),
        "unknown_s": round(sum_seconds(window, ServingLevel.UNKNOWN), 1),
        "intervals": [_build_interval(interval) for interval in window],
        "may_be_incomplete": not is_synced,
    }


def _round_percent(percent: float | None) -> float | None:
    """Round a percentage, but never up to 100, so that a short outage in a long window still shows."""
    return percent if percent in (None, 100) else min(round(percent or 0.0, 3), 99.999)


def _build_disturbed_time(window: Timeline, level: ServingLevel) -> DisturbedTimeJson:
    return {
        "planned_s": round(sum_seconds(window, level, is_planned=True), 1),
        "unplanned_s": round(sum_seconds(window, level), 1),
    }


def _build_interval(interval: Interval) -> IntervalJson:
    return {
        "since": format_timestamp(interval.since),
        "until": format_timestamp(interval.until),
        "duration_s": round(interval.duration_s, 1),
        "state": interval.level.value,
        "planned": interval.is_planned,
        "cause": _build_cause(interval.cause) if interval.cause else None,
    }


def _build_cause(cause: IntervalCause) -> IntervalCauseJson:
    return {
        "kind": cause.kind,
        "text": cause.text,
        "affected": list(cause.affected),
        "node": cause.node,
        "component": cause.component,
        "incident": cause.incident or None,
        "requests_in_flight": cause.in_flight,
    }
