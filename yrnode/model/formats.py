"""The format of what yrnode stores in `state_dir`, in the event log and in etcd, and how it may grow.

A later version may add fields to a record and members to an `OpenEnum`. This version ignores such a field, and
accepts such a name. Every other change needs a higher `FORMAT`. See compat/README.md.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum
from typing import Any

from yrnode.model.message import CHINESE_SUFFIX, to_chinese

FORMAT = 2
"""Additions keep the number. Data with a higher one is left unchanged."""
FORMAT_KEY = "format"
"""The key of the number in each value of etcd and in each line of the event log."""

_MEMBER_NAME = re.compile(r"[a-z][a-z0-9_-]{0,63}")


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


def to_json_data(value: Any, with_chinese: bool = False) -> Any:
    """Convert a record to dicts and lists. `with_chinese` adds the Chinese form of each field with messages."""
    if isinstance(value, Enum):
        return value.value
    if value is None or isinstance(value, (str, int, float)):
        return value
    if isinstance(value, Mapping):
        return {to_json_data(key): to_json_data(item, with_chinese) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [to_json_data(item, with_chinese) for item in value]
    data = {}
    for name, item in vars(value).items():
        data[name] = to_json_data(item, with_chinese)
        if with_chinese and isinstance(item, str | tuple) and (chinese := _convert_texts(item)) != item:
            data[name + CHINESE_SUFFIX] = to_json_data(chinese)
    return data


def _convert_texts(value: str | tuple[object, ...]) -> object:
    return tuple(map(to_chinese, value)) if isinstance(value, tuple) else to_chinese(value)
