"""The routes that change something. Only the control socket has them, for root and the user that runs yrnode."""

from __future__ import annotations

import asyncio
import json
import os
from dataclasses import astuple
from typing import TYPE_CHECKING, Any, TypeVar, get_type_hints

from aiohttp import web

from yrnode.api.config_status import build_config_status
from yrnode.api.request_limits import Handler, create_error_response
from yrnode.api.request_types import CONTROL_VERBS, DRILLS, TIMED_REQUESTS, ControlRequest, NotifyRequest
from yrnode.api.routes import NODE, READ_METHODS, REJECTION_LOG, create_app, get_full_name
from yrnode.api.socket_peer import get_socket_peer
from yrnode.compat.deprecated import reload
from yrnode.compat.deprecated.json_keys import add_deprecated_keys, translate_body, translate_request
from yrnode.config.limits import MAX_BYTES
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.node.daemon.etcd_recovery import RecoveryRequest
from yrnode.node.daemon.node_service import LocalNodeService
from yrnode.node.operator.apply import ApplyRequest
from yrnode.node.operator.replace import ReplaceRequest
from yrnode.node.operator.rollout import RolloutStep
from yrnode.node.revisions.history import HistoryRequest
from yrnode.store import codec

if TYPE_CHECKING:
    from yrnode.interface.control import DirectoriesJson, ImpactJson, LocationJson, RecordedJson

REVISION_REQUESTS = ("apply", "rollout", "replace", "revisions", "config", "recover-etcd")
REQUESTS = (*CONTROL_VERBS, "drain", *REVISION_REQUESTS, "cleaned", "notify", *(f"drill-{drill}" for drill in DRILLS))
BODY_TIMEOUT_S = 5.0

MAX_APPLY_BYTES = 4 * MAX_BYTES
"""The longest cluster file, escaped for JSON."""
T = TypeVar("T")


_FIELDS = get_type_hints(ControlRequest)


def create_control_app(node: LocalNodeService, location: DirectoriesJson | None = None) -> web.Application:
    """The read-only routes, `POST /control/REQUEST`, and `location` for commands without the cluster file."""

    async def get_location(_: web.Request) -> web.Response:
        directories: DirectoriesJson = location or {}
        answer: LocationJson = {"cluster": node.identity.cluster, "node": node.identity.node, **directories}
        return web.json_response(answer)

    app = create_app(node, _require_owner)
    app.router.add_get("/location", get_location)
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
    name = translate_request(request.match_info["request"])
    if request.headers.get("Yrnode-Node", get_full_name(node)) != get_full_name(node):
        # Two nodes of one host may use the same run_dir by mistake.
        return create_error_response(f"this is {get_full_name(node)}; check --config and --node", 409)
    if name == reload.REQUEST:
        return web.json_response(await reload.compare_file(node.supervisor.revisions.library))
    if name in REVISION_REQUESTS:
        return web.json_response(await _handle_revisions(name, request))
    if name == "notify":
        is_test = _parse_body(NotifyRequest, await _read_body(request)).test
        return web.json_response(await node.notifier.describe_receivers(test=is_test))
    if name not in REQUESTS:
        raise web.HTTPNotFound(text=f'there is no request "{name[:40]}"; use one of {", ".join(REQUESTS)}')
    requester = await get_socket_peer(request).identify()
    body = translate_body(await _read_body(request))
    timeout_s = body.pop("timeout_s", TIMED_REQUESTS[name].timeout_s) if name in TIMED_REQUESTS else 0.0
    if isinstance(timeout_s, bool) or not isinstance(timeout_s, int | float):
        raise web.HTTPBadRequest(text="timeout_s must be a number of seconds")
    _validate_body(body)
    target, reason, dry_run = astuple(ControlRequest(**body))
    if name == "cleaned":
        cause = Cause(Reason.OPERATOR, f"clean by {requester.identity}: {reason}")
        recorded: RecordedJson = {"seq": node.events.emit(target, EventType.OPERATOR_CLEAN, cause).seq}
        return web.json_response(recorded)
    response: ImpactJson
    if name == "drain":
        response = await node.request_drain(target, requester, reason, timeout_s, dry_run)
    elif name in CONTROL_VERBS:
        response = await node.request_control(name, target, requester, reason, dry_run, timeout_s)
    else:
        response = await node.request_drill(name.removeprefix("drill-"), target, requester, reason, dry_run)
    return web.json_response(add_deprecated_keys("control", response))


async def _handle_revisions(name: str, request: web.Request) -> object:
    node = request.app[NODE]
    body = await _read_body(request.clone(client_max_size=MAX_APPLY_BYTES))
    if name == "config":
        await node.compare_own_file()
        return build_config_status(node.create_snapshot())
    if name == "revisions":
        return await node.describe_revisions(_parse_body(HistoryRequest, body))
    requester = await get_socket_peer(request).identify()
    if name == "recover-etcd":
        return await node.request_etcd_recovery(_parse_body(RecoveryRequest, body), requester)
    if name == "replace":
        return await node.request_replacement(_parse_body(ReplaceRequest, body), requester)
    if name == "apply":
        return await node.request_apply(_parse_body(ApplyRequest, body), requester)
    return await node.request_rollout(_parse_body(RolloutStep, body), requester)


def _parse_body(kind: type[T], body: dict[str, Any]) -> T:
    # A misspelled `dry_run` must not be ignored.
    if unknown := body.keys() - kind.__annotations__.keys():
        raise web.HTTPBadRequest(text=f"unknown field {ascii(min(unknown))[:40]}")
    try:
        json.dumps(body, ensure_ascii=False).encode()
        return codec.load_record(kind, body)
    except (codec.InvalidValueError, UnicodeEncodeError) as e:
        raise web.HTTPBadRequest(text=f"invalid request: {e}") from None


async def _read_body(request: web.Request) -> dict[str, Any]:
    try:
        body = json.loads(await asyncio.wait_for(request.read(), BODY_TIMEOUT_S))
    except asyncio.TimeoutError:
        raise web.HTTPRequestTimeout(text=f"the request was not complete within {BODY_TIMEOUT_S:g} s") from None
    except (ValueError, RecursionError):
        raise web.HTTPBadRequest(text="the request is not JSON") from None
    if not isinstance(body, dict):
        raise web.HTTPBadRequest(text="the request must be a JSON object")
    return body


def _validate_body(body: dict[str, Any]) -> None:
    for key, value in body.items():
        if key not in _FIELDS:
            raise web.HTTPBadRequest(text=f"unknown field {ascii(key)[:40]}; there are {', '.join(_FIELDS)}")
        if not isinstance(value, _FIELDS[key]):
            raise web.HTTPBadRequest(text=f"{key} must be of type {_FIELDS[key].__name__}")
        try:
            # Command lines in other encodings become strings that etcd cannot store.
            str(value).encode()
        except UnicodeEncodeError:
            raise web.HTTPBadRequest(text=f"{key} is not UTF-8") from None
    if not body.get("target"):
        raise web.HTTPBadRequest(text="target is missing: a component, a group, or all")
