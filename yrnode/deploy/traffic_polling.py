"""The loop of the traffic check, which `yrnode rollout` and `yrnode deploy` share.

It polls the relays' statistics until each updated group has passed or failed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from yrnode.model.traffic_check import RelayEvidence, TrafficCheckOptions
from yrnode.model.units import format_time_span
from yrnode.policy.revisions.traffic_check import (
    PENDING_TIMEOUTS,
    TrafficResult,
    WatchedGroup,
    count_since,
    evaluate_traffic,
)

EVIDENCE_PATH = "/control/traffic-check"
POLL_PERIOD_S = 1.0
WARNING_PREFIX = "  warning: "
CONTINUE_QUESTION = "Continue despite this warning?"
STOPPED_AT_WARNING = "stopped after a warning of the traffic check"
"""The error message by which `deploy` recognizes that its rollout needs the operator's decision."""

ReadEvidence = Callable[[dict[str, Any]], Sequence[object]]
"""A function that posts a query to the daemon's `EVIDENCE_PATH`, and returns the JSON of each relay."""


def watch_traffic(
    groups: Sequence[WatchedGroup],
    options: TrafficCheckOptions,
    read: ReadEvidence,
    report: Callable[[str], None],
    *,
    has_new_image: bool = False,
) -> list[TrafficResult]:
    """Poll the relays until each group has a result or one has failed, and return the results so far."""
    # Imported here, because it loads pydantic, which `rollout` needs for nothing else.
    from yrnode.store import codec

    query = {
        "groups": {group.name: group.old_replicas for group in groups},
        "has_new_image": has_new_image,
        "only_errors": [group.name for group in groups if group.is_earlier],
    }
    started_at = time.monotonic()
    first: dict[str, RelayEvidence] = {}
    known: dict[str, RelayEvidence] = {}
    announced = ""
    while True:
        responses = [codec.load_record(RelayEvidence, each) for each in read(query)]
        for relay in (each for each in responses if not each.problem):
            known[relay.node] = count_since(first.setdefault(relay.node, relay), relay)
        # One missed response does not discard what a relay has already shown.
        relays = [*known.values(), *(each for each in responses if each.problem)]
        watched_s = time.monotonic() - started_at
        found = (evaluate_traffic(group, relays, options, watched_s) for group in groups)
        results = list(filter(None, found))
        if len(results) == len(groups) or any(result.failure for result in results):
            return [result for result in results if result.summary]
        if (wait := _describe_wait(options, watched_s)) != announced:
            announced = wait
            names = ", ".join(group.name for group in groups if not group.is_earlier)
            report(f"{names}: {wait}")
        time.sleep(POLL_PERIOD_S)


def _describe_wait(options: TrafficCheckOptions, watched_s: float) -> str:
    if watched_s < options.timeout_s:
        return f"watching the requests for up to {format_time_span(options.timeout_s)}"
    limit = format_time_span(PENDING_TIMEOUTS * options.timeout_s)
    return f"waiting up to {limit} for an old replica's responses to the failed requests"


def describe_missing_relay(node: str, problem: str, *, is_transient: bool) -> dict[str, Any]:
    """Return a placeholder, in the JSON of `RelayEvidence`, for a node whose relay statistics cannot be read."""
    return {"node": node, "groups": {}, "problem": problem, "is_transient": is_transient}


def format_result(result: TrafficResult, rollback: str) -> Iterator[str]:
    """Yield the lines that report a group's traffic check. `rollback` is the advice on how to undo the change."""
    name = result.group.name
    yield f"{name}: {result.summary}"
    yield from (f"{WARNING_PREFIX}{name} {warning}" for warning in result.warnings)
    if result.warnings:
        yield f"  to roll back: {rollback}"
