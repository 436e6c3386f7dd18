"""Read the subject of an event from its message, which was its only place before version 0.4.0."""

from __future__ import annotations

import re
from dataclasses import replace

from yrnode.model.event import Event, EventType

_SUBJECTS = {
    EventType.CHECK_FAILED: re.compile(r"(?:.*no answer from mount )?(\S+)"),
    EventType.SYSTEM_DETAIL: re.compile(r"NPU (\d+): (?:health (?!unknown)|link DOWN)"),
}


def add_subject(event: Event) -> Event:
    pattern = None if event.subject else _SUBJECTS.get(event.type)
    found = pattern.match(event.message) if pattern else None
    return replace(event, subject=found[1]) if found else event
