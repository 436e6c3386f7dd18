"""Write another `etcd.nodes` into the text of a cluster file. Its comments and its form remain."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from typing import Any

from yrnode.config.spellings import BOOLEAN_WORDS
from yrnode.config.text_edits import find_entry, insert_entry
from yrnode.config.yaml import KeyPath, compose_text, parse_yaml
from yrnode.model.errors import UsageError


def set_etcd_node(text: str, node: str) -> str:
    """Return the text with this node as the only member. UsageError if the text is no YAML."""
    text = text.removeprefix("\ufeff")
    document = parse_yaml(text.encode(), "", is_stored=True)
    data = document.data
    expected = {**data, "etcd": {**(data.get("etcd") or {}), "nodes": [node]}}
    edited = _edit_text(text, f"nodes: [{json.dumps(node)}]")
    with contextlib.suppress(UsageError):
        if parse_yaml(edited.encode(), "", is_stored=True).data == expected:
            return edited
    # With an alias, the edit may have changed other keys too.
    return _format_value(expected, (), document.unquoted) + "\n"


def _edit_text(text: str, entry: str) -> str:
    root = compose_text(text)
    found = find_entry(root, "etcd")
    if found is None:
        return insert_entry(text, root, f"etcd: {{{entry}}}")
    key, etcd = found
    if not etcd.value or isinstance(etcd.value, str):
        return f"{text[: key.start_mark.index]}etcd: {{{entry}}}{text[etcd.end_mark.index :]}"
    if (found := find_entry(etcd, "nodes")) is None:
        return insert_entry(text, etcd, entry)
    key, nodes = found
    # A list without brackets ends at the next key, after the comments of that one.
    last = nodes.value[-1] if isinstance(nodes.value, list) and not nodes.flow_style else nodes
    return text[: key.start_mark.index] + entry + text[last.end_mark.index :]


def _format_value(value: Any, path: KeyPath, unquoted: Mapping[KeyPath, str]) -> str:
    """Format the value as JSON, with each number and each word such as `no` or `True` as it was written."""
    if isinstance(value, dict):
        entries = (f"{json.dumps(key)}: {_format_value(item, (*path, key), unquoted)}" for key, item in value.items())
        return "{" + ", ".join(entries) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(_format_value(item, (*path, at), unquoted) for at, item in enumerate(value)) + "]"
    word = unquoted.get(path, "")
    if word.lower() in BOOLEAN_WORDS and word.lower() == str(value).lower():
        return word
    return getattr(value, "text", None) or json.dumps(value, ensure_ascii=False)
