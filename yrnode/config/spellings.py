"""Replace ordinary spellings by the ones that the models accept."""

import contextlib
import re
from dataclasses import replace
from typing import Any

from yrnode.config.fields import ValueKind
from yrnode.config.value_kinds import convert_values
from yrnode.config.yaml import Document, KeyPath
from yrnode.model import units

BOOLEAN_WORDS = {**dict.fromkeys(("true", "yes", "on"), True), **dict.fromkeys(("false", "no", "off"), False)}


def normalize_spellings(document: Document) -> Document:
    """Rewrite the values in their usual spelling. A value that stays wrong keeps its spelling, for the message."""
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
    with contextlib.suppress(ValueError):
        if kind is ValueKind.SIZE and not re.match(units.SIZE_PATTERN, text.strip()):
            return units.format_size(units.parse_size(text))
        if kind is ValueKind.DURATION and not re.match(units.DURATION_PATTERN, text.strip()):
            return units.format_duration(units.parse_duration(text))
    return text
