"""Make the JSON data of a record valid before it is written, by the validation of its reader.

Records quote other programs, which may report anything. One invalid number in an explanation would make the whole
record unreadable. So a text that is too long is shortened. For any other error, the smallest part is left out that
the record can do without: a field with a default, or an item of a list or mapping.
"""

from __future__ import annotations

import json
import logging
import math
import re
from collections.abc import Sequence
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from yrnode.model.limits import truncate_text
from yrnode.model.message import CHINESE_SUFFIX, Message
from yrnode.model.redaction import shorten_text
from yrnode.model.substitutes import EXACT_PREFIX, restore_exact_names

log = logging.getLogger("yrnode.node")

T = TypeVar("T")

_ADAPTERS: dict[type, TypeAdapter[Any]] = {}
_END_OF_CHINESE_KEY = f'{CHINESE_SUFFIX}"'.encode()
_SURROGATE = re.compile(r"[\ud800-\udfff]")


class InvalidValueError(ValueError):
    """A value that yrnode cannot have written. The message is one line that says what is wrong."""


def get_adapter(kind: type[T]) -> TypeAdapter[T]:
    # Created on first use: each one needs memory.
    if kind not in _ADAPTERS:
        _ADAPTERS[kind] = TypeAdapter(kind)
    return _ADAPTERS[kind]


def parse_record(kind: type[T], text: bytes) -> T:
    """Convert a JSON text to a record, and ignore unknown fields. Raises ValidationError."""
    record = get_adapter(kind).validate_json(text, strict=True)
    if EXACT_PREFIX.encode() in text:
        data = json.loads(text)
        restore_exact_names(data)
        record = get_adapter(kind).validate_json(json.dumps(data), strict=True)
    if _END_OF_CHINESE_KEY in text:
        restore_messages(record, json.loads(text))
    return record


def restore_messages(record: Any, data: Any) -> None:
    """Turn the texts of a new record into messages, where its JSON data has their Chinese forms."""
    if isinstance(data, list) and isinstance(record, tuple | list):
        for part, item in zip(record, data, strict=False):
            restore_messages(part, item)
    elif isinstance(data, dict) and isinstance(record, dict):
        for key, part in record.items():
            restore_messages(part, data.get(key))
    elif isinstance(data, dict) and is_dataclass(record):
        for name in data.keys() & vars(record).keys():
            part = getattr(record, name)
            chinese = data.get(name + CHINESE_SUFFIX)
            if chinese is not None:
                object.__setattr__(record, name, _add_chinese(part, chinese))
            elif isinstance(data[name], dict | list):
                restore_messages(part, data[name])


def _add_chinese(english: object, chinese: object) -> object:
    """Return a text or a tuple of texts as messages. A Chinese form of another shape is ignored."""
    if isinstance(english, str) and isinstance(chinese, str):
        return Message(english, truncate_text(chinese))
    if isinstance(english, tuple) and isinstance(chinese, list) and len(english) == len(chinese):
        return tuple(map(_add_chinese, english, chinese))
    return english


def make_valid(kind: type, data: Any) -> Any:
    """Change the data until it is valid as a `kind` in a file, and return it.

    Raises InvalidValueError if the record cannot do without an invalid part.
    """
    while True:
        try:
            get_adapter(kind).validate_python(data)
        except ValidationError as error:
            _correct_first_error(kind, data, error)
        else:
            return data


def encode_valid(kind: type, data: Any, max_bytes: float = math.inf) -> bytes:
    """Return compact JSON in UTF-8 that is strictly valid as a `kind`, and within the size.

    Raises InvalidValueError if the record cannot do without an invalid part.
    """
    while True:
        text = json.dumps(data, ensure_ascii=False, separators=(",", ":"))
        value = _SURROGATE.sub(lambda found: rf"\\u{ord(found[0]):x}", text).encode()
        try:
            get_adapter(kind).validate_json(value, strict=True)
        except ValidationError as error:
            # The error names keys as they are in the JSON.
            data = json.loads(value)
            _correct_first_error(kind, data, error)
            continue
        if len(value) <= max_bytes:
            return value
        _report_change(kind, "its largest part", f"the whole has more than {max_bytes} bytes")
        _remove_largest_part(data)


def _correct_first_error(kind: type, data: Any, error: ValidationError) -> None:
    first = error.errors(include_url=False)[0]
    holder, key = _find_part(data, first["loc"])
    if holder is None:
        raise InvalidValueError(f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from None
    _report_change(kind, str(first["loc"][0]), first["msg"])
    part = holder[key]
    is_own_error = part == first["input"]
    if is_own_error and first["type"] == "string_too_long":
        holder[key] = shorten_text(part, first["ctx"]["max_length"])
    elif is_own_error and first["type"] == "string_unicode":
        holder[key] = part.encode("utf-8", "backslashreplace").decode()
    else:
        # If the field is required, the next error leads to the record that has it.
        del holder[key]


def _find_part(data: Any, location: Sequence[str | int]) -> tuple[Any, Any]:
    """Return the holder and key of the innermost part on the way to an error. The holder is None if there is none."""
    holder = found_key = None
    for name in location:
        if not isinstance(data, dict | list):
            break
        keys = data if isinstance(data, dict) else range(len(data))
        key = next((each for each in keys if _name_as_in_errors(each) == name), None)
        if key is None:
            break
        holder, found_key = data, key
        data = data[key]
    return holder, found_key


def _name_as_in_errors(key: object) -> object:
    """Return a key as pydantic's errors name it, with its single surrogates replaced."""
    return key.encode("utf-8", "surrogatepass").decode("utf-8", "replace") if isinstance(key, str) else key


def _remove_largest_part(data: dict[str, Any]) -> None:
    """Remove the largest value inside the data. A list loses only its second half."""
    key = max(data, key=lambda name: len(json.dumps({name: data[name]})))
    part = data[key]
    if part and isinstance(part, dict):
        _remove_largest_part(part)
    elif part and isinstance(part, list):
        del part[len(part) // 2 :]
    else:
        del data[key]


@lru_cache(maxsize=64)
def _report_change(kind: type, part: str, problem: str) -> None:
    """Log a change of a record. Each is logged once, because a record may be written every second."""
    log.warning("%s is stored without an invalid detail in %.80s: %s; no action needed", kind.__name__, part, problem)
