"""Describe how a value of the cluster file differs between two revisions."""

from __future__ import annotations

import json

from yrnode.model.message import Message

MAX_VALUE_LENGTH = 100


def describe_change(old: object, new: object) -> str:
    """Describe a changed value, such as "8 -> 16"."""
    # All keys of a whole group, node or router would not fit into a line.
    is_large = isinstance(old or new, dict) and len(json.dumps(old or new)) > MAX_VALUE_LENGTH
    if is_large and None in (old, new):
        return Message("added", "已添加") if old is None else Message("removed", "已移除")
    if old == new:
        # The values are redacted.
        return Message("changed", "已更改")
    return Message("{} -> {}", "{} → {}", _format_value(old), _format_value(new))


def _format_value(value: object) -> str:
    if isinstance(value, str) and value:
        return value
    return Message("not set", "未设置") if value is None else json.dumps(value, ensure_ascii=False)
