"""The generated parts of api.md: routes, the JSON of the commands, and every type with its keys."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from docs.markdown_table import format_table
from yrnode.api import control, routes
from yrnode.api.openapi import ERRORS, resolve_types
from yrnode.cli.daemon import load_features
from yrnode.interface.control import ImpactJson
from yrnode.interface.incidents import IncidentFactsJson
from yrnode.interface.outputs import COMMAND_OUTPUTS
from yrnode.interface.schemas import REFERENCE, build_schemas
from yrnode.model.http_route import Route

Schema = dict[str, Any]
_OF_FEATURES = [item for kind in load_features() for item in kind.routes.items()]
READ_ROUTES = resolve_types(routes.READ_ROUTES | {n: route for n, route in _OF_FEATURES if n.startswith("GET ")})
CONTROL_ROUTES = resolve_types(
    control.CONTROL_ROUTES | {n: route for n, route in _OF_FEATURES if n not in READ_ROUTES}
)
SHARED_PARTS = (ImpactJson, IncidentFactsJson)
"""No answer has only these keys, but several have all of them."""
MIN_SHARED_KEYS = 3
LONG_LISTS = {"EventType": "[event type](events.md#types)", "Reason": "[reason](events.md#reasons)"}
MAX_VALUES = 12


@cache
def build_all_schemas() -> tuple[dict[Any, Schema], dict[str, Schema]]:
    """By type, and by name."""
    types = [*COMMAND_OUTPUTS.values(), *SHARED_PARTS]
    for route in (READ_ROUTES | CONTROL_ROUTES).values():
        types += filter(None, (route.answer, route.body, *route.query.values(), *route.messages.values()))
    return build_schemas({repr(kind): kind for kind in types})


def get_schema(kind: Any) -> Schema:
    return build_all_schemas()[0][repr(kind)]


def format_type(schema: Schema) -> str:
    if "$ref" in schema:
        name = schema["$ref"].removeprefix(REFERENCE)
        target = build_all_schemas()[1][name]
        return f"[{name}](#{name.lower()})" if "properties" in target else LONG_LISTS.get(name, "string")
    if "anyOf" in schema:
        return " or ".join(map(format_type, schema["anyOf"]))
    inner = schema.get("items") or schema.get("additionalProperties")
    if not isinstance(inner, dict):
        return str(schema.get("type", "any"))
    text = f"({format_type(inner)})" if "anyOf" in inner else format_type(inner)
    return f"list of {text}" if schema["type"] == "array" else f"{text} by name"


def format_meaning(schema: Schema) -> str:
    target = build_all_schemas()[1].get(schema.get("$ref", "").removeprefix(REFERENCE), {})
    values = schema.get("examples") or target.get("examples", ())
    text = str(schema["description"])
    if 0 < len(values) <= MAX_VALUES:
        text += ": " + ", ".join(f"`{value}`" for value in values)
    if schema.get("default"):
        text += f" (default: {json.dumps(schema['default'])})"
    return text


def format_answer(route: Route) -> str:
    messages = ", ".join(f"`{name}`: {format_type(get_schema(kind))}" for name, kind in route.messages.items())
    answer = format_type(get_schema(route.answer)) if route.answer else route.text_type
    return "; ".join(filter(None, (answer, messages and f"server-sent {messages}")))


def format_read_routes() -> str:
    rows = []
    for name, route in READ_ROUTES.items():
        parameters = (f"`{key}`: {get_schema(kind)['description']}" for key, kind in route.query.items())
        rows.append((f"`{name}`", route.summary, "; ".join(parameters), format_answer(route)))
    return format_table(("route", "purpose", "query", "answer"), rows)


def format_control_routes() -> str:
    rows = {
        name: (route.summary, format_type(get_schema(route.body)) if route.body else "", format_answer(route))
        for name, route in CONTROL_ROUTES.items()
    }
    return _format_merged_rows(("route", "purpose", "body", "answer"), rows)


def format_outputs() -> str:
    rows = {name: (format_type(get_schema(kind)),) for name, kind in COMMAND_OUTPUTS.items() if name != "error"}
    return _format_merged_rows(("command", "each line"), rows)


def _format_merged_rows(columns: tuple[str, ...], rows: Mapping[str, tuple[str, ...]]) -> str:
    names = defaultdict(list)
    for name, cells in rows.items():
        names[cells].append(f"`{name}`")
    return format_table(columns, ((", ".join(same), *cells) for cells, same in names.items()))


def format_types() -> str:
    named = {name: schema for name, schema in build_all_schemas()[1].items() if "properties" in schema}
    sections: list[str] = []
    for name, schema in named.items():
        keys, parts = _extract_shared_keys(schema["properties"], named)
        links = " and ".join(f"[{part}](#{part.lower()})" for part in parts)
        notes = (schema.get("description"), links and f"It has the keys of {links}{', and:' if keys else '.'}")
        rows = [
            (f"`{key}`{'' if key in schema.get('required', ()) else '?'}", format_type(value), format_meaning(value))
            for key, value in keys.items()
        ]
        table = format_table(("key", "type", "meaning"), rows) if rows else ""
        sections += filter(None, (f"### {name}", " ".join(filter(None, notes)), table))
    return "\n\n".join(sections)


def _extract_shared_keys(keys: Schema, named: Mapping[str, Schema]) -> tuple[Schema, list[str]]:
    """Return the keys that no smaller type explains, and the names of the types that explain the others."""
    remaining = dict(keys)
    parts = []
    for name in sorted(named, key=lambda name: -len(named[name]["properties"])):
        shared = named[name]["properties"]
        if MIN_SHARED_KEYS <= len(shared) < len(keys) and shared.items() <= remaining.items():
            remaining = {key: value for key, value in remaining.items() if key not in shared}
            parts.append(name)
    return remaining, parts


PARTS: dict[str, Callable[[], str]] = {
    "read-routes": format_read_routes,
    "control-routes": format_control_routes,
    "http-errors": lambda: format_table(("status", "meaning"), ERRORS.items()),
    "outputs": format_outputs,
    "json-types": format_types,
}
