"""The OpenAPI document of `GET /openapi.json`. This module is imported when the document is first requested."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any

from annotated_types import Ge, Le

from yrnode import __version__
from yrnode.api import request_types
from yrnode.api.request_types import CONTROL_VERBS, DRILLS, TIMED_REQUESTS, ControlRequest, DrainRequest
from yrnode.explain.status.cache_stats import DEFAULT_WINDOW_S, MAX_WINDOW_S, MIN_WINDOW_S
from yrnode.interface import control, outputs, revisions, status
from yrnode.interface.availability import AvailabilityJson
from yrnode.interface.cache import CacheJson, CacheSeriesJson
from yrnode.interface.doc import Doc
from yrnode.interface.etcd_recovery import EtcdRecoveryJson
from yrnode.interface.notify import NotifyJson
from yrnode.interface.schemas import build_schemas
from yrnode.interface.spares import ReplacementPlanJson
from yrnode.model.event import Event
from yrnode.node.daemon.etcd_recovery import RecoveryRequest
from yrnode.node.operator.apply import ApplyRequest
from yrnode.node.operator.replace import ReplaceRequest
from yrnode.node.operator.rollout import RolloutStep
from yrnode.node.revisions.history import HistoryRequest

JSON = "application/json"
STREAM = "text/event-stream"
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


@dataclass(frozen=True)
class Route:
    """The description of one route in the document."""

    summary: str
    answer: Any = None
    """The type of the JSON."""
    query: Mapping[str, Any] = field(default_factory=dict)
    required: tuple[str, ...] = ()
    body: Any = None
    text_type: str = ""
    messages: Mapping[str, Any] = field(default_factory=dict)
    """The types of its server-sent events, by name."""
    is_probe: bool = False
    """It returns the answer with status 503 too."""


_Number = Annotated[int, Ge(0), Le(10**request_types.MAX_DIGITS - 1)]
_Window = Annotated[int, Ge(int(MIN_WINDOW_S)), Le(int(MAX_WINDOW_S))]
_Since = Annotated[_Number, Doc("only events with a higher `seq`")]
_WAIT = Doc(f"if there is none, wait so many seconds for one, at most {request_types.MAX_EVENT_WAIT_S:g}")
_WINDOW = Doc(f"seconds, from {MIN_WINDOW_S:g} to {MAX_WINDOW_S:g} (default: {DEFAULT_WINDOW_S:g})")

READ_ROUTES = {
    "GET /livez": Route("whether the daemon supervises; 503 if not", status.LivenessJson, is_probe=True),
    "GET /readyz": Route("whether this node is ready; 503 if not", status.ReadinessJson, is_probe=True),
    "GET /routerz": Route("whether this node's router serves; 503 if not", status.RouterProbeJson, is_probe=True),
    "GET /status": Route("the state of the cluster, and what runs on this node", status.StatusJson),
    "GET /incidents": Route(
        "the open incidents, then the past ones, newest first",
        outputs.Incidents | outputs.History | outputs.Timeline,
        {
            "name": Annotated[str, Doc("only this incident, with its timeline")],
            "cards": Annotated[_Number, Doc("1 adds to the list the cards that the web page shows")],
        },
    ),
    "GET /availability": Route(
        "when the cluster did not serve or was reduced, and why",
        AvailabilityJson,
        {
            "since": Annotated[_Number, Doc("the beginning, in seconds since 1970 (default: 7 days before the end)")],
            "until": Annotated[_Number, Doc("the end, in seconds since 1970 (default: now)")],
        },
    ),
    "GET /starts": Route("the starts of this node's ranks", outputs.Starts),
    "GET /cache": Route("the hit rates of this node's ranks", CacheJson, {"window": Annotated[_Window, _WINDOW]}),
    "GET /metrics": Route("the metrics, for Prometheus", text_type="text/plain"),
    "GET /events": Route(
        f"the events of this node, oldest first; a stream with `Accept: {STREAM}`",
        list[Event],
        {"since": _Since, "wait": Annotated[_Number, _WAIT]},
        messages={"message": Event},
    ),
    "GET /stream": Route(
        "events, status and hit rates whenever they change",
        query={"since": _Since},
        messages={"message": Event, "status": status.PageStatusJson, "cache": CacheSeriesJson},
    ),
    "GET /logs": Route(
        "the paths of a component's log files",
        status.LogFilesJson,
        {"name": Annotated[str, Doc("the component")]},
        required=("name",),
    ),
    "GET /": Route("the web page", text_type="text/html"),
    "GET /openapi.json": Route("the OpenAPI document of the port or the socket", dict[str, Any]),
}
CONTROL_ROUTES = {
    "GET /location": Route("the cluster file and the directories of the daemon", control.LocationJson),
    **{
        f"POST /control/{verb}": Route(
            "as the command of this name",
            control.ControlImpactJson,
            body=TIMED_REQUESTS.get(verb, ControlRequest),
        )
        for verb in CONTROL_VERBS
    },
    "POST /control/drain": Route("begin the drain of this node", control.DrainImpactJson, body=DrainRequest),
    **{
        f"POST /control/drill-{drill}": Route(
            "inject the fault; `daemon-kill` only records its event", control.DrillImpactJson, body=ControlRequest
        )
        for drill in DRILLS
    },
    "POST /control/cleaned": Route(
        "record what `yrnode clean` has removed, also with `dry_run`", control.RecordedJson, body=ControlRequest
    ),
    "POST /control/notify": Route(
        "the senders and receivers of notifications", NotifyJson, body=request_types.NotifyRequest
    ),
    "POST /control/apply": Route(
        "make a text the current revision", revisions.AppliedJson | revisions.ComparisonJson, body=ApplyRequest
    ),
    "POST /control/replace": Route(
        "give the roles of a node to a spare, or begin its drain", ReplacementPlanJson, body=ReplaceRequest
    ),
    "POST /control/rollout": Route("begin the rollout of one target", revisions.RolloutPlanJson, body=RolloutStep),
    "POST /control/recover-etcd": Route(
        "start a new etcd on this node, or follow one", EtcdRecoveryJson, body=RecoveryRequest
    ),
    "POST /control/revisions": Route("earlier revisions", list[revisions.RevisionJson], body=HistoryRequest),
    "POST /control/config": Route(
        "compare this node's cluster file with the revisions now", revisions.ConfigJson, body=dict[str, Any]
    ),
}


@cache
def encode_document(has_control: bool) -> bytes:
    return json.dumps(build_document(READ_ROUTES | CONTROL_ROUTES if has_control else READ_ROUTES)).encode()


def build_document(routes: Mapping[str, Route]) -> dict[str, Any]:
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
