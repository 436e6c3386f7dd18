"""Change entries in the text of a YAML file, and keep its comments and its form."""

from collections.abc import Sequence
from typing import Any

from yrnode.config.yaml import compose_text


def find_entry(mapping: Any, name: str) -> tuple[Any, Any] | None:
    """Return the nodes of a key and its value."""
    return next(((key, value) for key, value in mapping.value if key.value == name), None)


def insert_entry(text: str, mapping: Any, entry: str) -> str:
    """Insert it before the last key of the mapping."""
    start: int = mapping.value[-1][0].start_mark.index
    return text[:start] + entry + _choose_separator(mapping) + text[start:]


def append_entry(text: str, section: str, entry: str) -> str:
    """Append it to a mapping at the top of the file, whose last value must be in brackets."""
    mapping = next(value for key, value in compose_text(text).value if key.value == section)
    end: int = mapping.value[-1][1].end_mark.index
    return text[:end] + _choose_separator(mapping) + entry + text[end:]


def set_value(text: str, path: Sequence[str], value: str) -> str:
    """Add a value, or replace one where it is written, so that it also changes for the aliases of that place.

    The keys and the value are YAML on one line.
    """
    node = compose_text(text)
    for depth, name in enumerate(path):
        found = _find_merged_entry(node, name)
        if found is None:
            for inner in reversed(path[depth + 1 :]):
                value = f"{{{inner}: {value}}}"
            return insert_entry(text, node, f"{name}: {value}")
        _, node = found
    anchor = f"&{node.anchor} " if node.anchor else ""
    return text[: node.start_mark.index] + anchor + value + text[node.end_mark.index :]


def _find_merged_entry(mapping: Any, name: str) -> tuple[Any, Any] | None:
    if own := find_entry(mapping, name):
        return own
    merged = find_entry(mapping, "<<")
    return _find_merged_entry(merged[1], name) if merged else None


def _choose_separator(mapping: Any) -> str:
    column: int = mapping.value[-1][0].start_mark.column
    return ", " if mapping.flow_style else "\n" + " " * column
