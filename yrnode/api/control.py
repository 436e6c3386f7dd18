"""The routes that change something. Only the control socket has them, for root and the user that runs yrnode."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, get_type_hints

from aiohttp import web

from yrnode.api.config_status import build_config_status
from yrnode.api.request_limits import Handler, create_error_response
from yrnode.api.request_types import CONTROL_VERBS, ControlRequest, DrainedRestartRequest, DrainRequest, StopRequest
from yrnode.api.routes import NODE, READ_METHODS, READ_ROUTES, REJECTION_LOG, create_app, get_full_name
from yrnode.api.socket_peer import get_socket_peer, identify_requester
from yrnode.config.limits import MAX_BYTES
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.http_route import Route
from yrnode.model.identity import Requester
from yrnode.model.json_text import parse_json
from yrnode.model.message import Message
from yrnode.node.daemon.etcd_recovery import RecoveryRequest
from yrnode.node.daemon.node_handle import NodeHandle
from yrnode.node.operator.apply import ApplyRequest
from yrnode.node.operator.cluster_records import MAX_RECORDS_BYTES
from yrnode.node.operator.named_keys import AddKeyRequest, ListKeysRequest, RevokeKeyRequest
from yrnode.node.operator.replace import ReplaceRequest
from yrnode.node.operator.rollout_requests import RollbackRequest, RolloutStep
from yrnode.node.revisions.history import HistoryRequest
from yrnode.node.routing.relay_evidence import TrafficQuery
from yrnode.store import codec

if TYPE_CHECKING:
    from yrnode.interface.control import LocationJson, RecordedJson
    from yrnode.interface.revisions import ConfigJson, RevisionJson

BODY_TIMEOUT_S = 5.0

MAX_APPLY_BYTES = 4 * MAX_BYTES
"""The longest cluster file, escaped for JSON."""

_LOCATION: web.AppKey[LocationJson] = web.AppKey("location")
_ANY_BODY = dict[str, Any]
_REQUEST_PREFIX = "POST /control/"


def create_control_app(node: NodeHandle, location: LocationJson | None = None) -> web.Application:
    """Create the application of the control socket.

    It has the read-only routes, `POST /control/REQUEST`, and `location` for commands without the cluster file.
    """
    app = create_app(node, _require_owner, READ_ROUTES | CONTROL_ROUTES | node.features.routes)
    answer: LocationJson = location or {"cluster": node.identity.cluster, "node": node.identity.node}
    app[_LOCATION] = answer
    app.router.add_post("/control/{request}", _handle_control)
    return app


@web.middleware
async def _require_owner(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.method in READ_METHODS:
        return await handler(request)
    peer = get_socket_peer(request)
    rejections = request.app[REJECTION_LOG]
    if peer.uid in (0, os.geteuid()):
        return await handler(request)
    reason = f"only root and uid {os.geteuid()} may change anything"
    identity = (await peer.identify()).identity if rejections.has_capacity else str(peer)
    rejections.record_rejection(request, identity, reason)
    return create_error_response(f"uid {peer.uid}: {reason}; use sudo", 403)


async def _handle_control(request: web.Request) -> web.Response:
    node = request.app[NODE]
    name = request.match_info["request"]
    if request.headers.get("Yrnode-Node", get_full_name(node)) != get_full_name(node):
        # Two nodes of one host may use the same run_dir by mistake.
        return create_error_response(f"this is {get_full_name(node)}; check --config and --node", 409)
    routes = (CONTROL_ROUTES | node.features.routes).items()
    requests = {key.removeprefix(_REQUEST_PREFIX): route for key, route in routes if key.startswith(_REQUEST_PREFIX)}
    if name not in requests:
        raise web.HTTPNotFound(text=f'there is no request "{name[:40]}"; use one of {", ".join(requests)}')
    route = requests[name]
    body = await _read_body(request.clone(client_max_size=route.max_body_bytes))
    return web.json_response(await route.handler(request, _parse_body(route, body)))


def _parse_body(route: Route, body: dict[str, Any]) -> Any:
    kind = route.body
    if kind == _ANY_BODY:
        return body
    if issubclass(kind, ControlRequest):
        return _parse_control_request(kind, body)
    # A misspelled `dry_run` must not be ignored.
    if unknown := body.keys() - kind.__annotations__.keys():
        raise web.HTTPBadRequest(text=f"unknown field {ascii(min(unknown))[:40]}")
    try:
        encoded = json.dumps(body, ensure_ascii=False).encode()
        return codec.load_record(kind, body) if route.converts_values else codec.decode_as(kind, encoded)
    except (codec.InvalidValueError, UnicodeEncodeError) as e:
        raise web.HTTPBadRequest(text=f"invalid request: {e}") from None


async def _read_body(request: web.Request) -> dict[str, Any]:
    try:
        body = parse_json(await asyncio.wait_for(request.read(), BODY_TIMEOUT_S))
    except asyncio.TimeoutError:
        raise web.HTTPRequestTimeout(text=f"the request was not complete within {BODY_TIMEOUT_S:g} s") from None
    except ValueError:
        raise web.HTTPBadRequest(text="the request is not JSON") from None
    if not isinstance(body, dict):
        raise web.HTTPBadRequest(text="the request must be a JSON object")
    return body


def _parse_control_request(kind: type[ControlRequest], body: dict[str, Any]) -> ControlRequest:
    """Validate the body of a control request.

    These requests convert no value, and their errors have other texts than those of the later ones.
    """
    others = dict(body)
    timeout_s = others.pop("timeout_s", 0) if hasattr(kind, "timeout_s") else 0
    if isinstance(timeout_s, bool) or not isinstance(timeout_s, int | float):
        raise web.HTTPBadRequest(text="timeout_s must be a number of seconds")
    fields = {name: hint for name, hint in get_type_hints(kind).items() if name != "timeout_s"}
    for key, value in others.items():
        if key not in fields:
            raise web.HTTPBadRequest(text=f"unknown field {ascii(key)[:40]}; there are {', '.join(fields)}")
        if not isinstance(value, fields[key]):
            raise web.HTTPBadRequest(text=f"{key} must be of type {fields[key].__name__}")
        try:
            # Command lines in other encodings become strings that etcd cannot store.
            str(value).encode()
        except UnicodeEncodeError:
            raise web.HTTPBadRequest(text=f"{key} is not UTF-8") from None
    if not body.get("target"):
        raise web.HTTPBadRequest(text="target is missing: a component, a group, or all")
    return kind(**body)


def _with_requester(
    act: Callable[[NodeHandle, Any, Requester], Awaitable[Any]],
) -> Callable[..., Awaitable[Any]]:
    """Return a handler for a request whose event names the user who has sent it."""

    async def handle(request: web.Request, body: object) -> object:
        return await act(request.app[NODE], body, await identify_requester(request))

    return handle


async def _get_location(request: web.Request) -> web.Response:
    return web.json_response(request.app[_LOCATION])


async def _request_verb(verb: str, node: NodeHandle, body: ControlRequest, requester: Requester) -> object:
    drain_s = getattr(body, "timeout_s", 0.0)
    force = getattr(body, "force", False)
    return await node.request_control(verb, body.target, requester, body.reason, body.dry_run, drain_s, force)


async def _request_drain(node: NodeHandle, body: DrainRequest, requester: Requester) -> object:
    return await node.request_drain(body.target, requester, body.reason, body.timeout_s, body.dry_run)


async def _record_clean(node: NodeHandle, body: ControlRequest, requester: Requester) -> RecordedJson:
    cause = Cause(Reason.OPERATOR, Message("clean by {}: {}", "由 {} 清理：{}", requester.identity, body.reason))
    return {"seq": node.events.emit(body.target, EventType.OPERATOR_CLEAN, cause).seq}


async def _list_revisions(request: web.Request, body: HistoryRequest) -> list[RevisionJson]:
    return await request.app[NODE].describe_revisions(body)


async def _list_keys(request: web.Request, body: ListKeysRequest) -> object:
    return await request.app[NODE].list_keys(body)


async def _export_records(request: web.Request, _: object) -> object:
    return await request.app[NODE].export_records()


async def _collect_evidence(request: web.Request, body: TrafficQuery) -> object:
    return list(map(asdict, await request.app[NODE].collect_evidence(body)))


async def _compare_config(request: web.Request, _: object) -> ConfigJson:
    node = request.app[NODE]
    await node.compare_own_file()
    return build_config_status(node.create_snapshot())


_revision_route = partial(Route, max_body_bytes=MAX_APPLY_BYTES)

REQUESTS = {
    **{
        verb: Route(
            "as the command of this name",
            _with_requester(partial(_request_verb, verb)),
            "control.ControlImpactJson",
            body={"restart": DrainedRestartRequest, "stop": StopRequest}.get(verb, ControlRequest),
        )
        for verb in CONTROL_VERBS
    },
    "drain": Route(
        "begin the drain of a node", _with_requester(_request_drain), "control.DrainImpactJson", body=DrainRequest
    ),
    "apply": _revision_route(
        "make a text the current revision",
        _with_requester(NodeHandle.request_apply),
        "revisions.AppliedJson | revisions.ComparisonJson",
        body=ApplyRequest,
        converts_values=True,
    ),
    "rollout": _revision_route(
        "begin the rollout of one target",
        _with_requester(NodeHandle.request_rollout),
        "revisions.RolloutPlanJson",
        body=RolloutStep,
        converts_values=True,
    ),
    "traffic-check": Route(
        "compare the requests of updated groups, on each relay",
        _collect_evidence,
        "list[traffic_check.RelayEvidenceJson]",
        body=TrafficQuery,
    ),
    "rollback": Route(
        "drain a group that has failed the traffic check, and roll it back",
        _with_requester(NodeHandle.request_rollback),
        "control.RecordedJson",
        body=RollbackRequest,
    ),
    "replace": _revision_route(
        "give the roles of a node to a spare, or begin its drain",
        _with_requester(NodeHandle.request_replacement),
        "spares.ReplacementPlanJson",
        body=ReplaceRequest,
        converts_values=True,
    ),
    "revisions": _revision_route(
        "earlier revisions",
        _list_revisions,
        "list[revisions.RevisionJson]",
        body=HistoryRequest,
        converts_values=True,
    ),
    "config": _revision_route(
        "compare this node's cluster file with the revisions now",
        _compare_config,
        "revisions.ConfigJson",
        body=_ANY_BODY,
    ),
    "add-key": Route(
        "create a named API key",
        _with_requester(NodeHandle.add_key),
        "keys.AddedKeyJson | keys.KeyPlanJson",
        body=AddKeyRequest,
    ),
    "revoke-key": Route(
        "revoke a named API key", _with_requester(NodeHandle.revoke_key), "keys.RevokedKeyJson", body=RevokeKeyRequest
    ),
    "list-keys": Route("the names of the API keys", _list_keys, "keys.KeyListJson", body=ListKeysRequest),
    "export-records": Route(
        "the named keys and the revisions, for `yrnode backup`",
        _export_records,
        "backup.ExportedRecordsJson",
        body=_ANY_BODY,
    ),
    "merge-records": Route(
        "add what the cluster lacks of the `records` of a backup",
        _with_requester(NodeHandle.merge_records),
        "backup.MergedRecordsJson",
        body=_ANY_BODY,
        max_body_bytes=MAX_RECORDS_BYTES,
    ),
    "recover-etcd": _revision_route(
        "start a new etcd on this node, or follow one",
        _with_requester(NodeHandle.request_etcd_recovery),
        "etcd_recovery.EtcdRecoveryJson",
        body=RecoveryRequest,
        converts_values=True,
    ),
    "cleaned": Route(
        "record what `yrnode clean` has removed, also with `dry_run`",
        _with_requester(_record_clean),
        "control.RecordedJson",
        body=ControlRequest,
    ),
}
"""`POST /control/NAME`, by name."""
CONTROL_ROUTES = {
    "GET /location": Route(
        "the cluster file and the directories of the daemon", _get_location, "control.LocationJson"
    ),
    **{_REQUEST_PREFIX + name: route for name, route in REQUESTS.items()},
}
