"""Prepare a cause of this node for the other nodes."""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Cause
from yrnode.model.redaction import shorten_text
from yrnode.model.snapshot import Snapshot

MAX_TEXT_LENGTH = 300


def prepare_cause(cause: Cause, component: str, snapshot: Snapshot) -> Cause:
    """Return a redacted cause of this node as other nodes need it: with its place, and short."""
    message, detail = (shorten_text(text, MAX_TEXT_LENGTH) for text in (cause.message, cause.detail))
    component = cause.component if cause.culprit else component
    return replace(cause, message=message, detail=detail, component=component, node=snapshot.node_name)
