"""The schema of every answer and output, by subject, and examples that have all their keys."""

from functools import cache

import jsonschema_rs

from yrnode.api.control import CONTROL_ROUTES
from yrnode.api.openapi import resolve_types
from yrnode.api.routes import READ_ROUTES
from yrnode.compat.deprecated import reload
from yrnode.compat.deprecated.json_keys import add_deprecated_keys
from yrnode.interface.outputs import COMMAND_OUTPUTS
from yrnode.interface.schemas import REFERENCE, build_schemas

ROUTES = resolve_types(READ_ROUTES | CONTROL_ROUTES)
_EXAMPLES = {"string": "", "boolean": True, "integer": 1, "number": 1.0, "null": None}
_DOCUMENTS = {
    **dict.fromkeys(("GET /status", "GET /stream status", "status --watch"), ("status",)),
    **dict.fromkeys(("GET /cache", "GET /stream cache"), ("cache",)),
    **dict.fromkeys(("GET /events", "GET /stream message"), ("events",)),
    **dict.fromkeys(("start", "stop", "restart", "pause", "resume", "fence"), ("control",)),
    "drain": ("control", "drain"),
    "drill": ("control", "drill"),
    "status NAME": (),
}
"""Which tables of deprecated keys apply, unless it is the one of the command. Real answers must agree with this."""
_STATUS_PARTS = {"tier": "components", "members": "groups", "up": "peers"}
"""`status NAME` prints an item of one of these parts, which is recognized by a key."""


@cache
def build_all_schemas():
    """By subject, and by name. The subject of a request's body ends in `body`."""
    types = dict(COMMAND_OUTPUTS)
    types |= {name: route.answer for name, route in ROUTES.items() if route.answer}
    types |= {f"{name} body": route.body for name, route in ROUTES.items() if route.body}
    types |= {f"GET /stream {name}": kind for name, kind in ROUTES["GET /stream"].messages.items()}
    types |= dict.fromkeys(("reload", f"POST /control/{reload.REQUEST}"), reload.ReloadJson)
    return build_schemas(types)


def list_violations(subject, values):
    schemas, named = build_all_schemas()
    validator = jsonschema_rs.Draft202012Validator({**schemas[subject], "components": {"schemas": named}})
    return {
        f"{subject} {e.instance_path}: {e.message[:300]}" for value in values for e in validator.iter_errors(value)
    }


def resolve(schema):
    return build_all_schemas()[1][schema["$ref"].removeprefix(REFERENCE)] | schema if "$ref" in schema else schema


def list_examples(schema):
    """Values that together have every key with each of its types and known values. Each name is `*`."""
    schema = resolve(schema)
    if "anyOf" in schema:
        return [*schema.get("examples", ()), *(example for one in schema["anyOf"] for example in list_examples(one))]
    if "properties" in schema:
        by_key = {key: list_examples(below) for key, below in schema["properties"].items()}
        count = max(map(len, by_key.values()))
        return [{key: found[at % len(found)] for key, found in by_key.items()} for at in range(count)]
    if schema.get("type") == "array":
        return [list_examples(schema["items"])]
    if schema.get("type") == "object":
        below = schema["additionalProperties"]
        return [{"*": example} for example in list_examples({} if below is True else below)]
    return schema.get("examples") or [_EXAMPLES[schema.get("type", "null")]]


def add_old_keys(subject, value):
    """As the daemon and the command do."""
    if subject == "cache --all":
        return value | {"nodes": {name: add_deprecated_keys("cache", one) for name, one in value["nodes"].items()}}
    for key, part in _STATUS_PARTS.items():
        if subject == "status NAME" and key in value:
            return add_deprecated_keys("status", {part: {"*": value}})[part]["*"]
    is_impact = isinstance(value, dict) and subject.startswith("POST") and "untouched" in value
    for document in ("control",) if is_impact else _DOCUMENTS.get(subject, subject.split()[:1]):
        value = add_deprecated_keys(document, value)
    return value
