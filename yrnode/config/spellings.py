"""Replace ordinary spellings by the ones that the models accept. yrnode 0.1.0 rejects all of them."""

import re
from dataclasses import replace
from typing import Any

from yrnode.config.fields import ValueKind
from yrnode.config.value_kinds import convert_values
from yrnode.config.yaml import Document, KeyPath
from yrnode.model import units

BOOLEAN_WORDS = {**dict.fromkeys(("true", "yes", "on"), True), **dict.fromkeys(("false", "no", "off"), False)}
_NUMBER = r"[0-9]{1,20}(?:\.[0-9]{1,20})?"
_SIZE = re.compile(rf"({_NUMBER}) *(?:([KMGT])I?B?|B)", re.IGNORECASE)
_DURATION_PART = re.compile(rf"({_NUMBER}) *([a-z]+) *", re.IGNORECASE)
_TIME_UNITS = {
    **dict.fromkeys(("ms", "msec"), "ms"),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), "s"),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), "m"),
    **dict.fromkeys(("h", "hr", "hour", "hours"), "h"),
}


def normalize_spellings(document: Document) -> Document:
    """A value that stays wrong keeps its spelling, for the message."""
    renamed: dict[KeyPath, str] = {}

    def convert(kind: ValueKind, path: KeyPath, value: Any) -> Any:
        if kind in (ValueKind.ARGS, ValueKind.FLAGS) and isinstance(value, dict):
            names = {name: name[2:] for name in value if name.startswith("--") and name[2:] not in value}
            renamed.update({(*path, old): new for old, new in names.items()})
            return {names.get(name, name): item for name, item in value.items()}
        return _normalize_text(kind, value) if isinstance(value, str) else value

    def rename(path: KeyPath) -> KeyPath:
        return tuple(renamed.get(path[: at + 1], part) for at, part in enumerate(path))

    document = replace(document, data=convert_values(document.data, convert))
    if not renamed:
        return document
    lines = {rename(path): line for path, line in document.lines.items()}
    unquoted = {rename(path): text for path, text in document.unquoted.items()}
    return replace(document, lines=lines, unquoted=unquoted, glued=frozenset(map(rename, document.glued)))


def _normalize_text(kind: ValueKind, text: str) -> object:
    if kind is ValueKind.BOOLEAN:
        return BOOLEAN_WORDS.get(text.lower(), text)
    if kind is ValueKind.INTEGER and re.fullmatch(r"[0-9]{1,20}", text):
        return int(text)
    if kind is ValueKind.SIZE and not re.match(units.SIZE_PATTERN, text) and (size := _SIZE.fullmatch(text)):
        return f"{size[1]}{(size[2] or '').upper()}B"
    if kind is ValueKind.DURATION and not re.match(units.DURATION_PATTERN, text):
        return _normalize_duration(text)
    return text


def _normalize_duration(text: str) -> str:
    """`30 s`, `5min` and `1h30m`."""
    parts = _DURATION_PART.findall(text)
    if not parts or _DURATION_PART.sub("", text):
        return text
    try:
        return units.format_duration(sum(units.parse_duration(n + _TIME_UNITS[unit.lower()]) for n, unit in parts))
    except (KeyError, ValueError):
        return text
