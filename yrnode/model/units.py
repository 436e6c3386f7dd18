"""Durations and sizes with units, for files and options: `30s` is 30.0 seconds, `512MB` is 536870912 bytes.

The datasystem counts shared memory in steps of 1024 * 1024 bytes and calls them MB (`shared_memory_size_mb`).
So `MB` means the same here, `GB` is 1024 MB, and `MiB` and `GiB` are other spellings.
"""

import re
from decimal import Decimal
from fractions import Fraction
from itertools import pairwise

from yrnode.model.message import Message

DURATION_PATTERN = r"^[0-9]+(\.[0-9]+)?(ms|s|m|h)$"
SIZE_PATTERN = r"^[0-9]+(\.[0-9]+)?(B|KB|MB|GB|TB|KiB|MiB|GiB|TiB)$"
"""These two are the plain spellings, which every version accepts."""

MB = 1024 * 1024
_MAX_DURATION_S = 366 * 24 * 3600.0
_MAX_SIZE = 1 << 60
_SPAN_UNITS = (
    (86400, Message("d", "天")),
    (3600, Message("h", "小时")),
    (60, Message("min", "分")),
    (1, Message("s", "秒")),
)
_SECONDS = {"h": Fraction(3600), "m": Fraction(60), "s": Fraction(1), "ms": Fraction(1, 1000)}
_BYTES = {"TB": 1 << 40, "GB": 1 << 30, "MB": MB, "KB": 1 << 10, "B": 1}
_LENGTH = re.compile(r"^(\d+(?:\.\d+)?)([kKmMgG]?)$")
_LENGTH_UNITS = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}
_TIME_UNITS = {
    **dict.fromkeys(("ms", "msec"), _SECONDS["ms"]),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), _SECONDS["s"]),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), _SECONDS["m"]),
    **dict.fromkeys(("h", "hr", "hour", "hours"), _SECONDS["h"]),
    **dict.fromkeys(("d", "day", "days"), 24 * _SECONDS["h"]),
}
_NUMBER = re.compile(r"[0-9]{1,100}(?:\.[0-9]+)?")
_DURATION_PART = re.compile(rf"({_NUMBER.pattern}) *({'|'.join(_TIME_UNITS)})(?![a-z]) *")
_SIZE = re.compile(rf"({_NUMBER.pattern}) *(?:([KMGT])I?B?|B)")


def parse_duration(value: object) -> float:
    """Parse the duration of a setting, like `parse_time_span`, but up to a year."""
    seconds = parse_time_span(value)
    if seconds > _MAX_DURATION_S:
        raise ValueError(f"{value} is longer than a year; use a shorter duration")
    return seconds


def parse_time_span(value: object) -> float:
    """Convert `30s`, `5 min`, `1h30m` or `7d` to seconds. Raise ValueError with the correct spelling."""
    text = _read_text(value, "30s")
    if _NUMBER.fullmatch(text):
        raise ValueError(f"{text} has no unit; use {text}s for seconds, or the unit ms, m or h")
    if not re.fullmatch(f"(?:{_DURATION_PART.pattern}){{1,100}}", text.lower()):
        raise ValueError(f'"{text}" is not a duration; use a number with its unit, such as 30s')
    return sum(float(Fraction(number) * _TIME_UNITS[unit]) for number, unit in _DURATION_PART.findall(text.lower()))


def format_duration(seconds: float) -> str:
    """Return the shortest text that `parse_duration` turns back into exactly `seconds`."""
    for unit, size in _SECONDS.items():
        count = round(seconds / float(size))
        if float(count * size) == seconds and (count or unit == "s"):
            return f"{count}{unit}"
    return f"{Decimal(repr(seconds)):f}s"


def format_time_span(seconds: float) -> str:
    """Format a time in its two largest units: "2 min 10 s"."""
    seconds = max(int(seconds), 0)
    for (size, unit), (smaller, smaller_unit) in pairwise(_SPAN_UNITS):
        if seconds >= size:
            count = seconds % size // smaller
            span = f"{seconds // size} " + unit
            return span + f" {count} " + smaller_unit if count else span
    return Message("{} s", "{} 秒", seconds)


def parse_size(value: object) -> int:
    """Convert `512MB`, `500 gb` or `2Gi` to bytes. Raise ValueError with the correct spelling."""
    text = _read_text(value, "512MB")
    if _NUMBER.fullmatch(text):
        if text.isdecimal() and int(text) >= MB:
            raise ValueError(f"{text} has no unit; if you mean bytes, use {format_size(int(text))}")
        raise ValueError(f"{text} has no unit; use {text}MB, or the unit KB, GB or TB")
    found = _SIZE.fullmatch(text.upper())
    if not found:
        raise ValueError(f'"{text}" is not a size; use a number with its unit, such as 512MB')
    number, prefix = found.groups("")
    size = Fraction(number) * _BYTES[f"{prefix}B"]
    if size.denominator != 1 or size > _MAX_SIZE:
        raise ValueError(f"{text} is not a whole number of bytes below 1 EB; use a size such as 512MB")
    return int(size)


def format_size(size: int) -> str:
    """Return bytes in the largest unit that divides them: 536870912 → `512MB`."""
    return next((f"{size // factor}{unit}" for unit, factor in _BYTES.items() if size and size % factor == 0), "0B")


def _read_text(value: object, example: str) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ValueError(f"{_describe_value(value)} is not a number with a unit; use a value such as {example}")
    return str(getattr(value, "text", value)).strip()


def _describe_value(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    kinds = {list | tuple: "a list", dict: "a mapping", type(None): "nothing"}
    return next((name for kind, name in kinds.items() if isinstance(value, kind)), str(value))


def parse_model_length(value: object) -> int | None:
    """Parse `max-model-len` like vLLM: a number, 200k (thousands) or 198K (times 1024). None for anything else."""
    match = _LENGTH.match(str(value).strip())
    return int(float(match[1]) * _LENGTH_UNITS[match[2]]) if match else None
