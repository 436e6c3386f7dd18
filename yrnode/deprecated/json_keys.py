"""Add the old keys to JSON documents, and accept them in requests."""

from collections.abc import Mapping, Sequence
from typing import Any

from yrnode.deprecated import names


def add_deprecated_keys(document: str, value: Any) -> Any:
    """Return the value with the old keys of this route or command. The value itself is not changed."""
    for path, keys in names.JSON_KEYS.get(document, {}).items():
        steps = path.split(".") if path else []
        value = _add_below(value, steps, keys, keep_new=names.OLD_OBJECTS.isdisjoint(steps))
    return value


def translate_request(name: str) -> str:
    """Today's name of `POST /control/NAME`."""
    return next((f"drill-{new}" for old, new in names.DRILLS.items() if name == f"drill-{old}"), name)


def translate_body(body: dict[str, Any]) -> dict[str, Any]:
    """An old key beside its new one stays, so that the request is rejected."""
    keys = {old: new for old, new in names.REQUEST_KEYS.items() if new not in body}
    return {keys.get(key, key): value for key, value in body.items()}


def _add_below(value: Any, steps: Sequence[str], keys: Mapping[str, str], keep_new: bool) -> Any:
    if isinstance(value, list):
        return [_add_below(item, steps, keys, keep_new) for item in value]
    if not isinstance(value, dict):
        return value
    if not steps:
        added = {old: _convert_value(old, new, value[new]) for old, new in keys.items() if new in value}
        kept = value if keep_new else {key: item for key, item in value.items() if key not in keys.values()}
        return kept | added
    selected = value.keys() if steps[0] == "*" else value.keys() & {steps[0]}
    return value | {key: _add_below(value[key], steps[1:], keys, keep_new) for key in selected}


def _convert_value(old: str, new: str, value: Any) -> Any:
    if (old, new) == ("key", "registration"):
        # Programs that list all checks can leave out this copy.
        return value | {"deprecated": True}
    values = names.VALUES.get((old, new))
    return values.get(value, value) if values else value
