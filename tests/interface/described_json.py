"""The schema of every answer and output, by subject."""

from functools import cache

import jsonschema_rs

from tests.support.features import FEATURE_ROUTES
from yrnode.api.control import CONTROL_ROUTES
from yrnode.api.openapi import resolve_types
from yrnode.api.routes import READ_ROUTES
from yrnode.interface.outputs import COMMAND_OUTPUTS
from yrnode.interface.schemas import build_schemas

ROUTES = resolve_types(READ_ROUTES | CONTROL_ROUTES | FEATURE_ROUTES)


@cache
def build_all_schemas():
    """By subject, and by name. The subject of a request's body ends in `body`."""
    types = dict(COMMAND_OUTPUTS)
    types |= {name: route.answer for name, route in ROUTES.items() if route.answer}
    types |= {f"{name} body": route.body for name, route in ROUTES.items() if route.body}
    types |= {f"GET /stream {name}": kind for name, kind in ROUTES["GET /stream"].messages.items()}
    return build_schemas(types)


def list_violations(subject, values):
    """A key that no type describes is a violation too, although the published schemas allow it."""
    schemas, named = build_all_schemas()
    closed = {name: _forbid_other_keys(schema) for name, schema in named.items()}
    validator = jsonschema_rs.Draft202012Validator({**schemas[subject], "components": {"schemas": closed}})
    return {
        f"{subject} {e.instance_path}: {e.message[:300]}" for value in values for e in validator.iter_errors(value)
    }


def _forbid_other_keys(schema):
    return {**schema, "additionalProperties": False} if "properties" in schema else schema
