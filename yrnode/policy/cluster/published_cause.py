"""Prepare a cause of this node for the other nodes."""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts
from yrnode.model.redaction import shorten_text

MAX_TEXT_LENGTH = 300
_FOUND_BY_COMPARISON = (Reason.SLOW_REPLICA, Reason.IDLE_REPLICA, Reason.POOR_RESPONSES, Reason.REJECTING_REPLICA)


def prepare_cause(cause: Cause, component: str, facts: Facts) -> Cause:
    """Return a redacted cause of this node as other nodes need it: with its place, and short."""
    message, detail = (shorten_text(text, MAX_TEXT_LENGTH) for text in (cause.message, cause.detail))
    component = cause.component if cause.culprit else component
    return replace(cause, message=message, detail=detail, component=component, node=_find_node(cause, facts))


def _find_node(cause: Cause, facts: Facts) -> str:
    """Return the node to name in a cause. A node that compares replicas need not run the one at fault."""
    layout = facts.group_layouts.get(cause.component)
    return layout.nodes[0] if layout and cause.reason in _FOUND_BY_COMPARISON else facts.node_name
