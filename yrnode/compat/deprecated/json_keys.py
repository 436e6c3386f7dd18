"""Add the old keys to JSON documents, and accept them in requests."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from yrnode.compat.deprecated import names

Json = dict[str, Any]
_KEYS_WITH_OLD_VALUES = {old for old, _ in names.VALUES}


def add_deprecated_keys(document: str, value: Any) -> Any:
    """Return the value with the old keys of this route or command. The value itself is not changed."""
    for path, keys in names.JSON_KEYS.get(document, {}).items():
        steps = path.split(".") if path else []
        value = _change_objects(value, steps, partial(_add_keys, keys, names.OLD_OBJECTS.isdisjoint(steps)))
    return value


def translate_request(name: str) -> str:
    """Return today's name of `POST /control/NAME`."""
    return next((f"drill-{new}" for old, new in names.DRILLS.items() if name == f"drill-{old}"), name)


def translate_body(body: dict[str, Any]) -> dict[str, Any]:
    """Rename the old keys of a request. An old key beside its new one stays, so that the request is rejected."""
    keys = {old: new for old, new in names.REQUEST_KEYS.items() if new not in body}
    return {keys.get(key, key): value for key, value in body.items()}


def _change_objects(value: Any, steps: Sequence[str], change: Callable[[Json], Json]) -> Any:
    """Return a copy in which the objects at this path are changed."""
    if isinstance(value, list):
        return [_change_objects(item, steps, change) for item in value]
    if not isinstance(value, dict):
        return value
    if not steps:
        return change(value)
    selected = value.keys() if steps[0] == "*" else value.keys() & {steps[0]}
    return value | {key: _change_objects(value[key], steps[1:], change) for key in selected}


def _add_keys(keys: Mapping[str, str], keep_new: bool, value: Json) -> Json:
    added = {old: value[new] for old, new in keys.items() if new in value}
    for old in added.keys() & _KEYS_WITH_OLD_VALUES:
        if values := names.VALUES.get((old, keys[old])):
            added[old] = values.get(added[old], added[old])
    for old in added.keys() & names.CHECKS.keys():
        # Programs that list all checks can leave out this copy.
        added[old] = added[old] | {"deprecated": True}
    kept = value if keep_new else {key: item for key, item in value.items() if key not in keys.values()}
    return kept | added
