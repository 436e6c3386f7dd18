"""Find the values of a cluster file by their kind, before it is validated. The models determine the kinds."""

import functools
import types
import typing
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.config.datasystem import Datasystem
from yrnode.config.fields import Model, ValueKind
from yrnode.config.relay import Relay
from yrnode.config.yaml import KeyPath

Convert = Callable[[ValueKind, KeyPath, Any], Any]
_PLAIN_KINDS = {
    bool: ValueKind.BOOLEAN,
    # `datasystem: false` and `relay: true` stand for the whole mapping.
    Datasystem: ValueKind.BOOLEAN,
    Relay: ValueKind.BOOLEAN,
    int: ValueKind.INTEGER,
    str: ValueKind.TEXT,
    Path: ValueKind.TEXT,
    Any: ValueKind.JSON,
}


def convert_values(data: Mapping[str, Any], convert: Convert) -> Any:
    """Return a copy in which `convert` has replaced each value that has a kind. A value may have any type."""
    return _convert(data, Cluster, (), convert)


def list_values(data: Mapping[str, Any]) -> list[tuple[ValueKind, KeyPath, Any]]:
    found = []

    def add(kind: ValueKind, path: KeyPath, value: Any) -> Any:
        found.append((kind, path, value))
        return value

    convert_values(data, add)
    return found


def _convert(value: Any, annotation: Any, path: KeyPath, convert: Convert) -> Any:
    origin = typing.get_origin(annotation)
    parts = typing.get_args(annotation)
    if origin is typing.Annotated:
        kind = next((part for part in reversed(parts) if isinstance(part, ValueKind)), None)
        return convert(kind, path, value) if kind else _convert(value, parts[0], path, convert)
    if origin in (typing.Union, types.UnionType):
        return functools.reduce(lambda result, part: _convert(result, part, path, convert), parts, value)
    if origin is dict and isinstance(value, dict):
        return {key: _convert(item, parts[1], (*path, key), convert) for key, item in value.items()}
    if origin is tuple and isinstance(value, list):
        return [_convert(item, parts[0], (*path, index), convert) for index, item in enumerate(value)]
    if origin is not None:
        return value
    is_model = isinstance(annotation, type) and issubclass(annotation, Model)
    if is_model and isinstance(value, dict):
        fields = _get_annotations(annotation)
        return {key: _convert(item, fields.get(key), (*path, key), convert) for key, item in value.items()}
    # A text or a list may stand for a whole mapping, as in `etcd.tls` and `spares`.
    if is_model and isinstance(value, list):
        return _convert(value, tuple[str, ...], path, convert)
    kind = _PLAIN_KINDS.get(annotation, ValueKind.TEXT if is_model else None)
    return convert(kind, path, value) if kind else value


@functools.cache
def _get_annotations(model: type[Model]) -> dict[str, Any]:
    return {name: field.rebuild_annotation() for name, field in model.model_fields.items()}
