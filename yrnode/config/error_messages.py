"""Convert the errors of pydantic to one line each: file, line, key, what is wrong, and what to write."""

import bisect
import difflib
import types
import typing
from collections.abc import Iterable
from typing import Any

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from yrnode.config.cluster import CHECK_PATTERN, NIC_PATTERN, Cluster
from yrnode.config.datasystem import NODE_LIST_PATTERN
from yrnode.config.fields import NAME_PATTERN, USER_PATTERN, to_text
from yrnode.config.limits import MAX_PROBLEMS
from yrnode.config.router import URL_PATH_PATTERN
from yrnode.config.yaml import Document, KeyPath
from yrnode.model.secrets import REDACTED

_COMPARED_WORDS = 200
_COMPARED_LENGTH = 200
_PATTERN_ADVICE = {
    NAME_PATTERN: "use letters, digits, - _ or ., and begin with a letter or digit",
    USER_PATTERN: "use the name of a user of the host, such as yrnode-etcd",
    NODE_LIST_PATTERN: "use numbers such as 0-7 or 0,2",
    URL_PATH_PATTERN: "use a path such as /health",
    NIC_PATTERN: "use the name of a network interface, such as eth0",
    CHECK_PATTERN: "use a kind of component and a check, such as rank.canary",
}
_TYPE_ADVICE = {
    "int_type": "use an integer without quotes",
    "float_type": "use a number",
    "bool_type": "use true or false",
    "string_type": "use a string, in quotes if it looks like a number",
    "tuple_type": "use a list, [a, b]",
    **dict.fromkeys(("dict_type", "model_type", "model_attributes_type"), "use a mapping, key: value"),
}
_TYPE_NAMES = {bool: "a boolean", str: "text", int: "a number", float: "a number", dict: "a mapping", list: "a list"}


def suggest_word(word: object, words: Iterable[str]) -> str:
    """Suggest the most similar of the known words, or list the first twelve if none is similar."""
    known = list(words)
    similar = _find_similar(word, known)
    if similar:
        return f"did you mean {similar}?"
    return f"known: {', '.join(known[:12])}{', …' if len(known) > 12 else ''}"


def _find_similar(word: object, words: Iterable[str]) -> str:
    """Return the closest word, or an empty string.

    Of many words, only its neighbours in the alphabet are compared.
    """
    known = sorted(words)
    at = bisect.bisect(known, str(word))
    near = known[max(0, at - _COMPARED_WORDS) : at + _COMPARED_WORDS]
    return next(iter(difflib.get_close_matches(str(word)[:_COMPARED_LENGTH], near, n=1, cutoff=0.6)), "")


def format_validation_errors(error: ValidationError, document: Document) -> list[str]:
    """Format each error as one line, in the order of the file."""
    items = error.errors(include_url=False)[:MAX_PROBLEMS]
    # A misspelt key is unknown and missing. Only the first is reported.
    misspelt = {_find_intended_key(item["loc"]) for item in items if item["type"] == "extra_forbidden"}
    lines: dict[str, tuple[int, bool]] = {}
    for item in items:
        path: KeyPath = tuple(part for part in item["loc"] if part != "[key]")
        is_missing = item["type"] == "missing"
        if not is_missing or path not in misspelt:
            text = document.format_problem(path, _describe_error(path, item))
            lines[_redact_keys(text, path)] = (document.line(path), is_missing)
    return sorted(lines, key=lambda line: lines[line])


def _redact_keys(text: str, path: KeyPath) -> str:
    """Redact the keys of the path that are URLs. The URL of a webhook may have been written as a key."""
    for key in path if path[:1] == ("notify",) else ():
        if "://" in str(key):
            text = text.replace(str(key), REDACTED)
    return text


def _find_intended_key(path: KeyPath) -> KeyPath:
    similar = _find_similar(path[-1], _get_fields(path[:-1]))
    return (*path[:-1], similar) if similar else ()


def _find_router_place(path: KeyPath) -> str:
    """Find where a key belongs that was written below `router` instead of `router.relay`, or the other way round."""
    places = (("router",), ("router", "relay"))
    if path[:-1] not in places:
        return ""
    return next((".".join(place) for place in places if path[-1] in _get_fields(place)), "")


def _describe_error(path: KeyPath, item: Any) -> str:
    kind = item["type"]
    value = item["input"]
    context = item.get("ctx", {})
    # A URL in the wrong place is still a secret.
    text = "this value" if path[:1] == ("notify",) else format_value(value)
    if kind == "missing":
        return f"it is missing; set {path[-1]}: …"
    if kind == "extra_forbidden" and path[2:-1] == ("kv_connector",) and str(path[-1]).startswith("kv_"):
        return f"this key is unknown; to pass it to vLLM, set extra: {{{path[-1]}: …}}"
    if kind == "extra_forbidden" and (place := _find_router_place(path)):
        return f"this key is unknown here; move it under {place}"
    if kind == "extra_forbidden":
        return f"this key is unknown; {suggest_word(path[-1], _get_fields(path[:-1]))}"
    if kind == "no_value":
        return str(item["msg"])
    if value is None:
        fields = _get_fields(path).values() if kind == "empty_key" else ()
        # A router needs one of two keys, so neither is a required field.
        has_defaults = fields and path != ("router",) and not any(field.is_required() for field in fields)
        return f"it has no value; use {('{} for its defaults,' if has_defaults else 'one')} or remove the key"
    if kind == "value_error":
        return str(context["error"])
    if kind == "literal_error":
        allowed = context["expected"].replace("'", "").replace(" or ", ", ")
        return f"{text} is unknown; use one of {allowed}"
    if kind == "too_short":
        return "it is empty; add at least one"
    if kind in ("greater_than_equal", "less_than_equal"):
        limit = f"{context['ge']} or more" if "ge" in context else f"{context['le']} or less"
        limit = "a port from 1 to 65535" if path and str(path[-1]).endswith("port") else limit
        return f"{text} is out of range; use {limit}"
    if kind == "string_pattern_mismatch":
        pattern = context["pattern"]
        return f"{text} is invalid; {_PATTERN_ADVICE.get(pattern, f'write text like {pattern}')}"
    if kind == "string_too_long":
        return f"{text} is too long; use at most {context['max_length']} characters"
    if kind == "string_too_short":
        return "it is empty; set a value"
    if path == ("router", "node") and isinstance(value, list):
        return "it names one node; for several routers, set nodes: [a, b]"
    type_name = next(name for type_, name in _TYPE_NAMES.items() if isinstance(value, type_))
    return f"{text} is {type_name}; {_TYPE_ADVICE.get(kind, item['msg'])}"


def format_value(value: object) -> str:
    """Format a value in at most 60 characters on one line."""
    if isinstance(value, bool):
        return to_text(value)
    if isinstance(value, dict | list | tuple):
        return "this value"
    text = " ".join(str(getattr(value, "text", value)).split())
    text = text if len(text) <= 60 else text[:57] + "…"
    return f'"{text}"' if isinstance(value, str) else text


def _get_fields(path: KeyPath) -> dict[str, FieldInfo]:
    """Return the keys of the model at this path, or an empty mapping if another value is there."""
    kind: Any = Cluster
    for part in path:
        fields = getattr(kind, "model_fields", None)
        kind = _unwrap(fields[str(part)].annotation if fields else typing.get_args(kind)[-1])
    return getattr(kind, "model_fields", {})


def _unwrap(annotation: Any) -> Any:
    """Remove Annotated and `| None` from a type."""
    while typing.get_origin(annotation) in (typing.Annotated, typing.Union, types.UnionType):
        annotation = next(part for part in typing.get_args(annotation) if part is not type(None))
    return annotation
