"""The format of what yrnode stores in `state_dir`, in the event log and in etcd, and how it may grow.

A later version may add fields to a record and members to an `OpenEnum`. This version keeps both, and writes them
back. Every other change needs a higher `FORMAT`. See compat/README.md.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from enum import Enum
from typing import Annotated, Any

from annotated_types import MaxLen

FORMAT = 2
"""Additions keep the number. Data with a higher one is left unchanged."""
FORMAT_KEY = "format"
"""The key of the number in each value of etcd and in each line of the event log."""

_EXACT = "exact_"
"""Before the name of a field that holds a substitute: `exact_reason` has the real reason."""
_UNKNOWN = "unknown_fields"
_MEMBER_NAME = re.compile(r"[a-z][a-z0-9_-]{0,63}")

UnknownFields = tuple[tuple[str, str], ...]
"""Names, and their values as JSON text."""


@dataclass(frozen=True)
class Extensible:
    """A stored record. A record that replaces another one keeps its `unknown_fields`."""

    # Only `restore_additions` fills it, so the validation accepts no content.
    unknown_fields: Annotated[UnknownFields, MaxLen(0)] = field(default=(), kw_only=True, repr=False)


class OpenEnum(str, Enum):
    """A name of a later version becomes a member that equals no other one."""

    @classmethod
    def _missing_(cls, value: Any) -> OpenEnum | None:
        if not is_member_name(value):
            return None
        member = str.__new__(cls, value)
        member._name_ = member._value_ = value
        return member


def is_member_name(value: object) -> bool:
    """Whether a version of yrnode may have an enum with this value."""
    return isinstance(value, str) and _MEMBER_NAME.fullmatch(value) is not None


def to_json_data(value: Any, substitutes: Mapping[Any, Enum] | None = None) -> Any:
    """Convert a record to dicts and lists, with its unknown fields.

    `substitutes`: by member of an enum, the one that is written in its place for earlier versions.
    """
    if isinstance(value, Enum):
        return value.value
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, Mapping):
        return {to_json_data(key): to_json_data(item, substitutes) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [to_json_data(item, substitutes) for item in value]
    data = {name: json.loads(text) for name, text in getattr(value, _UNKNOWN, ())}
    for name in _list_fields(value):
        item = getattr(value, name)
        if substitutes and isinstance(item, Enum) and item in substitutes:
            data[_EXACT + name] = item.value
            item = substitutes[item]
        data[name] = to_json_data(item, substitutes)
    return data


def restore_additions(value: Any, data: Any) -> int:
    """Give a record that was just built from `data` its unknown fields, and undo the substitutes.

    Return the length of the unknown fields as JSON.
    """
    length = sum(restore_additions(part, source) for part, source in _list_parts(value, data))
    if isinstance(value, Extensible):
        known = _list_fields(value)
        added = {name: item for name, item in data.items() if name not in known}
        unknown = {name: item for name, item in added.items() if not _undo_substitute(value, name, item)}
        texts = tuple(sorted((name, _dump_unknown(item)) for name, item in unknown.items()))
        object.__setattr__(value, _UNKNOWN, texts)
        length += len(json.dumps(unknown)) if unknown else 0
    return length


def _dump_unknown(item: Any) -> str:
    """Return the JSON text of an unknown field.

    NaN and infinite numbers become null, because readers of the API accept only standard JSON.
    """
    return json.dumps(json.loads(json.dumps(item), parse_constant=lambda _: None), sort_keys=True)


def _list_parts(value: Any, data: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the values inside that may be records, each with its JSON."""
    if value is data:
        # A field without a type.
        return
    if isinstance(data, list) and isinstance(value, tuple | list):
        yield from zip(value, data, strict=True)
    elif isinstance(data, dict):
        items = vars(value) if is_dataclass(value) else value
        yield from ((item, data[name]) for name, item in items.items() if isinstance(data.get(name), dict | list))


def _undo_substitute(record: Extensible, key: str, exact: Any) -> bool:
    """Return False if the key is not for a substitute, or this version has no better member than that."""
    name = key.removeprefix(_EXACT)
    if name not in _list_fields(record) or not is_member_name(exact):
        return False
    written = getattr(record, name)
    members = type(written) if isinstance(written, Enum) else [exact] if isinstance(written, str) else []
    member = next((member for member in members if member == exact), None)
    if member is not None:
        object.__setattr__(record, name, member)
    return member is not None


def _list_fields(record: Any) -> list[str]:
    return [name for name in vars(record) if name != _UNKNOWN]
