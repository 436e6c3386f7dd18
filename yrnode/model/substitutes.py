"""What is stored in place of the names that version 0.1.0 does not know, so that it reads the record or event."""

from collections.abc import Mapping
from enum import Enum

from yrnode.model.cause import Reason
from yrnode.model.event import EventType

SUBSTITUTES: Mapping[Enum, Enum] = {
    Reason.NOT_ANSWERING: Reason.CHECK_WARNING,
    Reason.ASLEEP: Reason.CHECK_WARNING,
    Reason.SERVICE_FAILED: Reason.CHECK_WARNING,
    Reason.NO_REMEDY: Reason.NOT_ROUTED,
    EventType.REMEDY_STARTED: EventType.CHECK_FAILED,
    EventType.REMEDY_HELPED: EventType.CHECK_PASSED,
    EventType.REMEDIES_EXHAUSTED: EventType.CHECK_FAILED,
    EventType.VERSION_REACHED: EventType.PROTOCOL_MISMATCH_RESOLVED,
    Reason.RESOURCE_LOW: Reason.CHECK_WARNING,
    Reason.MODEL_COLLAPSED: Reason.CHECK_FAILED,
    Reason.WRONG_ANSWERS: Reason.CHECK_WARNING,
}
"""Each new member of a stored enum needs one that leads to the same decisions. The real name is stored too."""
