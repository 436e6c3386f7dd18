"""The OpenAPI document of `GET /openapi.json`. This module is imported when the document is first requested."""

from __future__ import annotations

import importlib
import json
import pkgutil
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from yrnode import __version__, interface
from yrnode.api.request_types import STREAM
from yrnode.interface import status
from yrnode.interface.schemas import build_schemas
from yrnode.model.http_route import Route

JSON = "application/json"
ERRORS = {
    400: "a parameter or the body is wrong, or a name is unknown",
    403: "the user may not change anything",
    408: "the body did not arrive in time",
    409: "the request is valid, but not possible now",
    413: "the body is too long",
    421: "the `Host` header is not an address or a name of this node",
    429: "too many requests wait; see `Retry-After`",
    500: "an internal error of yrnode",
    503: "too many connections or streams are open; see `Retry-After`",
}
_ONLY_FOR_POST = (403, 408, 413)


def resolve_types(routes: Mapping[str, Route]) -> dict[str, Route]:
    """Return the routes with the types that their texts name."""
    names = (module.name for module in pkgutil.iter_modules(interface.__path__))
    modules = {name: importlib.import_module(f"yrnode.interface.{name}") for name in names}

    def resolve(kind: Any) -> Any:
        return eval(kind, {}, modules) if isinstance(kind, str) else kind  # noqa: S307  a text of the source

    resolved = {}
    for name, route in routes.items():
        messages = {key: resolve(kind) for key, kind in route.messages.items()}
        resolved[name] = replace(route, answer=resolve(route.answer), messages=messages)
    return resolved


def encode_document(routes: Mapping[str, Route]) -> bytes:
    return json.dumps(_build_document(resolve_types(routes))).encode()


def _build_document(routes: Mapping[str, Route]) -> dict[str, Any]:
    types: dict[Any, Any] = {"error": status.ErrorJson}
    for name, route in routes.items():
        types |= {(name, part): kind for part, kind in (("answer", route.answer), ("body", route.body)) if kind}
        types |= {(name, "query", key): kind for key, kind in route.query.items()}
        types |= {(name, "message", key): kind for key, kind in route.messages.items()}
    schemas, named = build_schemas(types)
    paths = {}
    for name, route in routes.items():
        method, path = name.split()
        paths[path] = {method.lower(): _build_operation(name, route, schemas)}
    errors = {
        str(code): {"description": text, "content": {JSON: {"schema": schemas["error"]}}}
        for code, text in ERRORS.items()
    }
    description = "A later version may add keys and values. The examples of a key are the values of this version."
    return {
        "openapi": "3.1.0",
        "info": {"title": "yrnode", "version": __version__, "description": description},
        "paths": paths,
        "components": {"schemas": named, "responses": errors},
    }


def _build_operation(name: str, route: Route, schemas: Mapping[Any, Any]) -> dict[str, Any]:
    content: dict[str, Any] = {}
    if route.answer:
        content[JSON] = {"schema": schemas[name, "answer"]}
    if route.text_type:
        content[route.text_type] = {"schema": {"type": "string"}}
    if route.messages:
        # OpenAPI 3.1 has no keyword for the messages of a stream.
        messages = {key: schemas[name, "message", key] for key in route.messages}
        content[STREAM] = {"schema": {"type": "string"}, "x-messages": messages}
    codes = (code for code in ERRORS if route.body or code not in _ONLY_FOR_POST)
    responses: dict[str, Any] = {"200": {"description": route.summary, "content": content}}
    responses |= {str(code): {"$ref": f"#/components/responses/{code}"} for code in codes}
    if route.is_probe:
        schema = {"anyOf": [schemas[name, "answer"], schemas["error"]]}
        responses["503"] = {"description": f"it is not, or {ERRORS[503]}", "content": {JSON: {"schema": schema}}}
    parameters = []
    for key in route.query:
        schema = dict(schemas[name, "query", key])
        meaning = schema.pop("description")
        is_required = key in route.required
        parameters.append(
            {"name": key, "in": "query", "description": meaning, "required": is_required, "schema": schema}
        )
    operation = {"summary": route.summary, "parameters": parameters, "responses": responses}
    if route.body:
        operation["requestBody"] = {"required": True, "content": {JSON: {"schema": schemas[name, "body"]}}}
    return operation
