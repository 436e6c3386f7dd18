"""Convert the event log of format 1. Numbers, times and texts stay as they are."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Any

from yrnode.compat.migration.format_mark import read_file
from yrnode.compat.migration.records import DAMAGE, convert_reason
from yrnode.model.event import Event
from yrnode.model.json_text import parse_object
from yrnode.telemetry.event_file import EVENTS_FILE, format_event_line, get_rotated_path, parse_event

_UNCHANGED_KEYS = {"seq", "at", "instance", "generation", "culprit"}
EVENT_TYPES = {
    "clean": "cleaning",
    "start": "starting",
    "recover": "recovered",
    "stop": "stopping",
    "rest": "stopped",
    "wait": "backing-off",
    "give-up": "failed",
    "late": "starting-slowly",
    "bump": "group-restarting",
    "go": "group-starting",
    "fail": "group-failed",
    "put-back": "group-record-restored",
    "forgive": "group-failures-reset",
    "heed": "request-accepted",
    "refused": "request-rejected",
    "unfence": "fence-removed",
    "record": "state-file-problem",
    "held-up": "action-failed",
    "round-failed": "reconcile-failed",
    "closing": "shutting-down",
    "clock": "clock-changed",
    "protocol": "protocol-mismatch",
    "lost": "events-skipped",
    "available": "etcd-available",
    "unavailable": "etcd-unavailable",
    "replaced": "etcd-data-lost",
    "refuses-writes": "etcd-writes-rejected",
    "takes-writes": "etcd-writes-accepted",
    "not-ready": "node-not-ready",
    "member-in": "backend-added",
    "member-out": "backend-removed",
    "left-router": "rank-deregistered",
    "member-new": "etcd-cluster-created",
    "member-start": "etcd-member-starting",
    "member-join": "etcd-member-joining",
    "member-aside": "etcd-data-set-aside",
    "member-remove": "etcd-member-removed",
    "member-add": "etcd-member-added",
    "member-wait": "etcd-member-waiting",
}
"""By the type in format 1. `ready`, `protocol` and `left-router` have a second meaning, see `_convert_type`."""
_ETCD_TYPES = ("available", "unavailable", "replaced", "refuses-writes", "takes-writes")
"""The events whose target was `store`, which may also be the name of a group."""


def convert_event_log(state_dir: Path) -> dict[Path, list[Event]]:
    """Return the events of each file that has format 1, the older file first. Damaged lines are left out.

    The rotated file is not converted once the present one has format 2: the numbers have begun again there.
    """
    converted: dict[Path, list[Event]] = {}
    for path in (state_dir / EVENTS_FILE, get_rotated_path(state_dir / EVENTS_FILE)):
        lines = [parse_object(line) for line in read_file(path).split(b"\n")]
        if any("type" in line for line in lines):
            break
        if events := list(filter(None, map(_convert_event, lines))):
            converted = {path: events, **converted}
    return converted


def encode_events(events: list[Event]) -> bytes:
    return b"".join(format_event_line(event) for event in events)


def _convert_event(old: dict[str, Any]) -> Event | None:
    with contextlib.suppress(*DAMAGE):
        # Format 1 left out an empty text.
        text = old.get("text", "")
        new = {key: value for key, value in old.items() if key in _UNCHANGED_KEYS}
        new["target"] = "etcd" if old["what"] in _ETCD_TYPES else old["target"]
        new["type"] = _convert_type(old["what"], old["target"], old["reason"], text)
        new["reason"] = convert_reason(old["reason"], text)
        new["message"] = text
        new["detail"] = old.get("evidence", "")
        return parse_event(json.dumps(new).encode())
    return None


def _convert_type(what: str, target: str, reason: str, text: str) -> str:
    if (what, target) == ("ready", "yrnode"):
        return "node-ready"
    if (what, reason) == ("protocol", "recovered"):
        return "protocol-mismatch-resolved"
    if what == "left-router" and text.startswith("it may still be in the router"):
        return "deregistration-failed"
    return EVENT_TYPES.get(what, what)
