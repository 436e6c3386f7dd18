"""Redact the text of a cluster file, so that it stays valid YAML with its comments and layout."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from yrnode.config.yaml import repair_spaces
from yrnode.model.secrets import REDACTED

Redact = Callable[[str], str]
_COMMENTS = re.compile(r"#.*(?:\n[ \t]*#.*)*")
_SWITCHES = ("", "~", "null", "true", "false", "yes", "no", "on", "off")


def redact_yaml(text: str, redact: Redact) -> str:
    """Redact the secrets in a YAML text.

    A value with a secret is written in quotes. Text that is no YAML is redacted as a whole.
    """
    from ruamel.yaml import YAML
    from ruamel.yaml.error import YAMLError
    from ruamel.yaml.tokens import ScalarToken

    text = repair_spaces(text.removeprefix("\ufeff"))
    try:
        changed = dict(_list_changed_values(YAML(typ="safe", pure=True).compose(text), "", redact, set()))
        scalars = [token for token in YAML(typ="safe", pure=True).scan(text) if isinstance(token, ScalarToken)]
    except (YAMLError, RecursionError):
        return redact(text)
    parts = []
    end = 0
    for scalar in scalars:
        parts.append(_redact_comments(text[end : scalar.start_mark.index], redact))
        end = scalar.end_mark.index
        written = text[scalar.start_mark.index : end]
        if end in changed:
            # A block scalar includes its last line break.
            written = json.dumps(changed[end], ensure_ascii=False) + written[len(written.rstrip()) :]
        elif scalar.style in ("|", ">"):
            header, newline, lines = written.partition("\n")
            written = _redact_comments(header, redact) + newline + lines
        parts.append(written)
    return "".join(parts) + _redact_comments(text[end:], redact)


def _list_changed_values(node: Any, before: str, redact: Redact, seen: set[object]) -> Iterator[tuple[int, str]]:
    """Yield the end of each scalar with a secret, and its redacted value. `before`: its key or flag, as written."""
    if node is None or (id(node), before) in seen:
        return
    seen.add((id(node), before))
    if node.id == "mapping":
        for key, value in node.value:
            yield from _list_changed_values(key, "", redact, seen)
            yield from _list_changed_values(value, f"{key.value}: " if key.id == "scalar" else "", redact, seen)
    elif node.id == "sequence":
        flag = ""
        for item in node.value:
            yield from _list_changed_values(item, flag if _names_secret(flag, redact) else before, redact, seen)
            flag = f"{item.value} " if item.id == "scalar" and item.value.startswith("-") else ""
    elif node.value.lower() not in _SWITCHES:
        value = REDACTED if _names_secret(before, redact) else redact(node.value)
        if value != node.value:
            yield node.end_mark.index, value


def _names_secret(before: str, redact: Redact) -> bool:
    return redact(f"{before}0").endswith(REDACTED)


def _redact_comments(text: str, redact: Redact) -> str:
    """Redact the comments in a text that has no scalar.

    Successive lines are redacted together, because a private key has several.
    """
    return _COMMENTS.sub(lambda lines: re.sub(r"(?m)^(?![ \t]*#)", "# ", redact(lines[0])), text)
