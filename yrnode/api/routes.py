"""The read-only routes. They are the same on the TCP port and on the control socket."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, get_args

from aiohttp import web
from annotated_types import Ge, Le

from yrnode.api import cache_stats, event_streams, request_limits, runbook, traffic, web_page
from yrnode.api.client_addresses import hide_client_addresses
from yrnode.api.hostnames import HostNames
from yrnode.api.incidents import list_incidents
from yrnode.api.rejected_requests import RejectionLog
from yrnode.api.request_limits import Handler, create_error_response
from yrnode.api.request_types import MAX_DIGITS, MAX_EVENT_WAIT_S, STREAM
from yrnode.api.scrape_targets import list_scrape_targets
from yrnode.api.socket_peer import is_control_socket
from yrnode.api.starts import build_rank_starts
from yrnode.api.status import build_status, list_unready_reasons
from yrnode.api.timestamps import WallClock
from yrnode.config.layout import is_loopback
from yrnode.explain.incidents.history import build_timeline
from yrnode.explain.incidents.overview import build_overview, list_unserved_reasons
from yrnode.explain.status.cache_stats import DEFAULT_WINDOW_S, MAX_WINDOW_S, MIN_WINDOW_S
from yrnode.interface.doc import Doc
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import Event
from yrnode.model.http_route import MAX_BODY_BYTES, Route
from yrnode.model.message import Language, localize
from yrnode.node.daemon.node_handle import NodeHandle
from yrnode.policy.published_health import list_routed_groups
from yrnode.policy.routing.shared_address import find_unserved_reason
from yrnode.util.threads import Lane

if TYPE_CHECKING:
    from aiohttp.typedefs import Middleware

    from yrnode.interface.cache import CacheJson, CacheSeriesJson
    from yrnode.interface.status import LivenessJson, LogFilesJson, ReadinessJson, RouterProbeJson, StatusJson

log = logging.getLogger("yrnode.api")
T = TypeVar("T")

LOG_LISTING_TIMEOUT_S = 3.0
DOCUMENT_TIMEOUT_S = 10.0
STATUS_PERIOD_S = 0.25
CACHE_PERIOD_S = 5.0
"""How often these two messages of `/stream` are built at most."""
METRICS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""prometheus-client's own constant depends on its version."""
READ_METHODS = ("GET", "HEAD")
MONITORED = ("/livez", "/readyz", "/health", "/routerz", "/metrics")
"""Monitoring may reach these through a proxy or a DNS alias, so they accept every `Host` header."""

NODE = web.AppKey("node", NodeHandle)
REJECTION_LOG = web.AppKey("rejection log", RejectionLog)
LIMITS = web.AppKey("limits", request_limits.RequestLimits)
_SHARED_MESSAGES = web.AppKey("shared messages", dict[Language, list[event_streams.SharedMessage]])
_LOG_LISTING = web.AppKey("log listing", tuple[asyncio.Lock, Lane])
_DOCUMENT_BUILDER = web.AppKey("document builder", tuple[asyncio.Lock, Lane])
_GET_DOCUMENT = web.AppKey[Callable[[], bytes]]("get document")
_HOST_NAMES = web.AppKey("host names", HostNames)


def create_read_app(node: NodeHandle) -> web.Application:
    """Create the application of the TCP port, which cannot change anything."""
    of_features = {name: route for name, route in node.features.routes.items() if name.startswith("GET ")}
    app = create_app(node, _require_read_request, READ_ROUTES | of_features)
    app[_HOST_NAMES] = HostNames(node.identity.node, *node.create_snapshot().other_nodes)
    return app


def create_empty_app(node: NodeHandle, authorization: Middleware) -> web.Application:
    """Create an application with the limits and error responses of every listener.

    `authorization` rejects requests that are not allowed.
    """
    app = web.Application(
        client_max_size=MAX_BODY_BYTES, middlewares=[_limit_request, _convert_errors, authorization]
    )
    app[NODE] = node
    app[LIMITS] = request_limits.RequestLimits()
    app.on_response_prepare.append(_add_node_header)
    return app


def create_app(node: NodeHandle, authorization: Middleware, routes: Mapping[str, Route]) -> web.Application:
    """Serve the GET routes, and describe all of them in `/openapi.json`."""
    app = create_empty_app(node, authorization)
    app[REJECTION_LOG] = RejectionLog(node.events)
    app[event_streams.STREAMS] = {}
    app[_LOG_LISTING] = asyncio.Lock(), Lane()
    app[_DOCUMENT_BUILDER] = asyncio.Lock(), Lane()
    get_document: Callable[[], bytes] = cache(partial(_build_document, routes))
    app[_GET_DOCUMENT] = get_document
    web_page.load_assets()
    cache_message = event_streams.SharedMessage("cache", CACHE_PERIOD_S, lambda: _get_cache_series(node))
    app[_SHARED_MESSAGES] = {
        language: [_create_status_message(node, language), cache_message] for language in get_args(Language)
    }
    app.on_shutdown.append(event_streams.close_streams)
    app.on_cleanup.append(_close_rejection_log)
    for name, route in routes.items():
        method, path = name.split()
        if method == "GET":
            app.router.add_get(path, route.handler)
    return app


def get_full_name(node: NodeHandle) -> str:
    return f"{node.identity.cluster}/{node.identity.node}"


def get_current_status(node: NodeHandle) -> StatusJson:
    status = build_status(node.create_snapshot(), node.identity, time.monotonic(), time.time())
    node.features.add_status(status)
    return status


def _create_status_message(node: NodeHandle, language: Language) -> event_streams.SharedMessage:
    return event_streams.SharedMessage(
        "status", STATUS_PERIOD_S, lambda: web_page.build_page_status(get_current_status(node), language)
    )


def _get_cache_stats(node: NodeHandle, window_s: float = DEFAULT_WINDOW_S) -> CacheJson:
    return cache_stats.build_cache_stats(node.metrics.cache_history, node.create_snapshot(), node.identity, window_s)


def _get_cache_series(node: NodeHandle) -> CacheSeriesJson:
    series = cache_stats.build_cache_series(node.metrics.cache_history, time.monotonic())
    return {**_get_cache_stats(node), "series": series}


@web.middleware
async def _limit_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Serve one request per connection, and send the response in limited time."""
    limits = request.app[LIMITS]
    busy = limits.busy_connections
    if len(busy) >= request_limits.MAX_CONNECTIONS:
        response: web.StreamResponse = request_limits.create_overload_response(f"{len(busy)} requests in progress")
        response.force_close()
        return response
    busy.add(request.protocol)
    try:
        response = await handler(request)
        return response if response.prepared else await limits.send_response(request, response)
    finally:
        busy.discard(request.protocol)


@web.middleware
async def _convert_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Return errors as JSON."""
    try:
        return await handler(request)
    except (UsageError, RequestRejected) as e:
        return create_error_response(str(e), 400 if isinstance(e, UsageError) else 409)
    except web.HTTPException as e:
        headers = {name: value for name, value in e.headers.items() if name in ("Allow", "Retry-After")}
        return create_error_response(e.text or e.reason, e.status, headers)
    except ConnectionError:
        raise  # The client has disconnected; aiohttp closes the connection.
    except Exception:
        log.exception("%s %s failed", request.method, ascii(request.path)[:80])
        return create_error_response("internal error of yrnode; see its log", 500)


@web.middleware
async def _require_read_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    host = request.headers.get("Host", "")
    if request.path not in MONITORED and not request.app[_HOST_NAMES].accept(host):
        error = f"{ascii(host)[:80]} is not a name of this node; use its address or its host name"
        return create_error_response(error, 421)
    if request.method in READ_METHODS:
        response = await handler(request)
        if isinstance(response, web.Response) and isinstance(response.body, bytes):
            response.body = hide_client_addresses(request, response.body)
        return response
    error = "this port is read-only; to change anything, run the yrnode command on this node"
    address, port, *_ = (request.transport and request.transport.get_extra_info("peername")) or ("unknown", 0)
    request.app[REJECTION_LOG].record_rejection(request, f"{address}:{port} over TCP", error)
    return create_error_response(error, 405, {"Allow": ", ".join(READ_METHODS)})


async def _close_rejection_log(app: web.Application) -> None:
    app[REJECTION_LOG].close()


async def _add_node_header(request: web.Request, response: web.StreamResponse) -> None:
    # With the default port, a client may reach the daemon of another cluster.
    response.headers["Yrnode-Node"] = get_full_name(request.app[NODE])


def _in_turn(build: Callable[[web.Request], web.Response]) -> Handler:
    """Return a handler for a response that takes CPU time to build."""

    async def handle(request: web.Request) -> web.Response:
        return await request.app[LIMITS].run_in_turn(lambda: build(request))

    return handle


async def _get_livez(request: web.Request) -> web.Response:
    answer: LivenessJson = {"alive": request.app[NODE].is_alive()}
    return web.json_response(answer, status=200 if answer["alive"] else 503)


async def _get_readyz(request: web.Request) -> web.Response:
    snapshot = request.app[NODE].create_snapshot()
    reasons = list_unready_reasons(snapshot) or list_unserved_reasons(build_overview(snapshot), snapshot)
    answer: ReadinessJson = {"ready": not reasons, "reasons": list(reasons.values())}
    return web.json_response(answer, status=503 if reasons else 200)


async def _get_routerz(request: web.Request) -> web.Response:
    snapshot = request.app[NODE].create_snapshot()
    reason = find_unserved_reason(list_routed_groups(snapshot), snapshot)
    answer: RouterProbeJson = {"serving": not reason, "reasons": [reason] if reason else []}
    return web.json_response(answer, status=503 if reason else 200)


async def _get_status(request: web.Request) -> web.Response:
    node = request.app[NODE]
    if parse_number(request, "rollout") and is_control_socket(request):
        node.record_rollout()
    reports = await node.collect_traffic() if parse_number(request, "traffic") else {}

    def build_response() -> web.Response:
        status = get_current_status(node)
        if reports:
            status["traffic"] = traffic.build_traffic(node.get_running_cluster(), reports)
            # Like the logs, the addresses of clients are only for root and the daemon's user.
            if is_control_socket(request) and (busiest := traffic.find_busiest_client(reports)):
                status["traffic"]["busiest_client"] = busiest
        return web.json_response(status)

    return await request.app[LIMITS].run_in_turn(build_response)


async def _get_traffic(request: web.Request) -> web.Response:
    reports = await request.app[NODE].collect_traffic()

    def build_response() -> web.Response:
        cluster = request.app[NODE].get_running_cluster()
        history = traffic.build_history(cluster, reports)
        failed = {
            "failed_count": traffic.count_failed_requests(reports),
            "failed_requests": traffic.build_failed_requests(reports),
        }
        figures = traffic.build_traffic(cluster, reports)
        return create_localized_response(
            request, {**figures, "history": history, "keys": traffic.build_keys(reports), **failed}
        )

    return await request.app[LIMITS].run_in_turn(build_response)


async def _get_npus(request: web.Request) -> web.Response:
    reports = await request.app[NODE].collect_npus()
    return await request.app[LIMITS].run_in_turn(
        lambda: create_localized_response(request, traffic.build_npus(reports))
    )


def _get_scrape_targets(request: web.Request) -> web.Response:
    node = request.app[NODE]
    local_node = node.identity.node if is_loopback(request.remote or "localhost") else ""
    nodes = set(node.create_snapshot().cluster_nodes)
    return web.json_response(list(list_scrape_targets(node.get_running_cluster(), nodes, local_node)))


def _get_incidents(request: web.Request) -> web.Response:
    """Respond with all incidents, or the one of `name` with its timeline."""
    node = request.app[NODE]
    name = request.query.get("name")
    events = node.events.list_events_after(0)
    incidents = list_incidents(node.create_snapshot(), events, WallClock(time.monotonic(), time.time()))
    if name is None:
        if parse_number(request, "cards"):
            language = _get_language(request)
            cards = [{**localize(each, language), "card": web_page.write_history_card(each)} for each in incidents]
            return web.json_response(cards)
        return create_localized_response(request, incidents)
    for incident in incidents:
        if name in (incident["name"], *incident["includes"]):
            timeline = [event.to_dict() for event in build_timeline(incident["name"], events)]
            return create_localized_response(request, {**incident, "timeline": timeline})
    raise UsageError(f"no incident {ascii(name)[:80]} on this node; yrnode incidents lists them")


def _get_starts(request: web.Request) -> web.Response:
    return web.json_response(build_rank_starts(request.app[NODE].create_snapshot()))


def _get_cache(request: web.Request) -> web.Response:
    window_s = parse_number(request, "window", int(DEFAULT_WINDOW_S))
    if not MIN_WINDOW_S <= window_s <= MAX_WINDOW_S:
        raise web.HTTPBadRequest(text=f"window must be from {MIN_WINDOW_S:g} to {MAX_WINDOW_S:g} seconds")
    return web.json_response(_get_cache_stats(request.app[NODE], float(window_s)))


def _get_metrics(request: web.Request) -> web.Response:
    return web.Response(body=request.app[NODE].metrics.render(), headers={"Content-Type": METRICS_CONTENT_TYPE})


def _get_page(request: web.Request) -> web.Response:
    node = request.app[NODE]
    events = node.events.list_events_after(0)
    incidents = list_incidents(node.create_snapshot(), events, WallClock(time.monotonic(), time.time()))
    text = web_page.render_page(get_current_status(node), incidents, events[-web_page.INITIAL_EVENTS :])
    headers = {
        "Content-Security-Policy": web_page.build_content_policy(),
        "Cache-Control": "no-store",
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
    }
    return web.Response(text=text, content_type="text/html", headers=headers)


async def _get_runbook(request: web.Request) -> web.Response:
    text = await asyncio.to_thread(runbook.render_runbook, _get_language(request))
    return web.Response(
        text=text, content_type="text/html", headers={"Content-Security-Policy": runbook.CONTENT_POLICY}
    )


async def _get_logs(request: web.Request) -> web.Response:
    name = request.query.get("name", "")

    try:
        paths = await _run_alone(request.app[_LOG_LISTING], LOG_LISTING_TIMEOUT_S, request.app[NODE].log_paths, name)
    except asyncio.TimeoutError:
        raise RequestRejected("the log directory does not respond; see yrnode status") from None
    answer: LogFilesJson = {"name": name, "paths": [str(path) for path in paths]}
    return web.json_response(answer)


async def _get_document(request: web.Request) -> web.Response:
    try:
        body = await _run_alone(request.app[_DOCUMENT_BUILDER], DOCUMENT_TIMEOUT_S, request.app[_GET_DOCUMENT])
    except asyncio.TimeoutError:
        return request_limits.create_overload_response("the document is still being built")
    return web.Response(body=body, content_type="application/json")


def _build_document(routes: Mapping[str, Route]) -> bytes:
    # Imported here, because most daemons never need the types.
    from yrnode.api.openapi import encode_document

    return encode_document(routes)


async def _run_alone(
    queue: tuple[asyncio.Lock, Lane], timeout_s: float, function: Callable[..., T], *args: object
) -> T:
    """Run a blocking function, one at a time and with a timeout.

    Blocked requests must use up neither the threads nor the connections.
    """

    async def run() -> T:
        turn, lane = queue
        async with turn:
            return await lane.run(function, *args)

    return await asyncio.wait_for(run(), timeout_s)


async def _get_events(request: web.Request) -> web.StreamResponse:
    """Send the events after `since`, as JSON or as a stream. With `wait`, wait for the next one if there are none."""
    events = request.app[NODE].events
    if STREAM in request.headers.get("Accept", ""):
        return await event_streams.stream_events(request, events, _get_stream_start(request, None))
    since = min(parse_number(request, "since"), events.last_seq)
    wait_s = parse_number(request, "wait")
    if wait_s and not events.list_events_after(since):
        await event_streams.wait_for_event(request, events, since, min(wait_s, MAX_EVENT_WAIT_S))

    def build_response() -> web.Response:
        return web.json_response([event.to_dict() for event in events.list_events_after(since)])

    return await request.app[LIMITS].run_in_turn(build_response)


async def _get_stream(request: web.Request) -> web.StreamResponse:
    """Stream the status, cache hit rates and events for the web page, whenever they change."""
    events = request.app[NODE].events
    language = _get_language(request)
    shared = request.app[_SHARED_MESSAGES][language]
    older = events.list_events_after(0)[: -web_page.INITIAL_EVENTS]
    since = _get_stream_start(request, older[-1].seq if older else 0)
    return await event_streams.stream_events(request, events, since, shared, language)


def create_localized_response(request: web.Request, data: object) -> web.Response:
    """Respond with JSON whose messages are in the language of the parameter `lang`."""
    return web.json_response(localize(data, _get_language(request)))


def _get_language(request: web.Request) -> Language:
    return "zh" if request.query.get("lang") == "zh" else "en"


def parse_number(request: web.Request, name: str, default: int = 0) -> int:
    value = request.query.get(name, str(default))
    if not _is_number(value):
        raise web.HTTPBadRequest(text=f'{name} must be a whole number, not "{value[:40]}"')
    return int(value)


def _get_stream_start(request: web.Request, default: int | None) -> int | None:
    """Return the event after which a browser resumes the stream, or `since`."""
    last_id = request.headers.get("Last-Event-ID", "")
    if _is_number(last_id):
        return int(last_id)
    return parse_number(request, "since") if "since" in request.query else default


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS


QueryNumber = Annotated[int, Ge(0), Le(10**MAX_DIGITS - 1)]
_Window = Annotated[int, Ge(int(MIN_WINDOW_S)), Le(int(MAX_WINDOW_S))]
_Since = Annotated[QueryNumber, Doc("only events with a higher `seq`")]
QueryLanguage = Annotated[str, Doc("zh for Chinese messages, as on the web page")]
_WAIT = Doc(f"seconds to wait if there is no new event, at most {MAX_EVENT_WAIT_S:g}")
_WINDOW = Doc(f"the window in seconds, from {MIN_WINDOW_S:g} to {MAX_WINDOW_S:g} (default: {DEFAULT_WINDOW_S:g})")

READ_ROUTES = {
    "GET /livez": Route(
        "whether the daemon supervises; 503 if not", _get_livez, "status.LivenessJson", is_probe=True
    ),
    "GET /readyz": Route(
        "whether this node is ready; 503 if not", _get_readyz, "status.ReadinessJson", is_probe=True
    ),
    "GET /health": Route("the same as `/readyz`", _get_readyz, "status.ReadinessJson", is_probe=True),
    "GET /routerz": Route(
        "whether this node's router serves; 503 if not", _get_routerz, "status.RouterProbeJson", is_probe=True
    ),
    "GET /status": Route(
        "the state of the cluster, and what runs on this node",
        _get_status,
        "status.StatusJson",
        {
            "traffic": Annotated[QueryNumber, Doc("1 adds the key `traffic`, which queries the other nodes")],
            "rollout": Annotated[
                QueryNumber, Doc("1 on the control socket marks `yrnode rollout` as running for 3 s")
            ],
        },
    ),
    "GET /traffic": Route(
        "the requests of clients on all nodes, now and in the last hour",
        _get_traffic,
        "traffic.TrafficHistoryJson",
        {"lang": QueryLanguage},
    ),
    "GET /npus": Route(
        "the health and the memory of the NPUs on all nodes", _get_npus, "npus.NpusJson", {"lang": QueryLanguage}
    ),
    "GET /prometheus/targets": Route(
        "the daemons, ranks and routers, for Prometheus's HTTP service discovery",
        _in_turn(_get_scrape_targets),
        "list[traffic.ScrapeTargetJson]",
    ),
    "GET /incidents": Route(
        "the open incidents, then the past ones, newest first",
        _in_turn(_get_incidents),
        "outputs.Incidents | outputs.History | outputs.Timeline",
        {
            "name": Annotated[str, Doc("only this incident, with its timeline")],
            "cards": Annotated[QueryNumber, Doc("1 adds the web page's card to each incident")],
            "lang": QueryLanguage,
        },
    ),
    "GET /starts": Route("the starts of this node's ranks", _in_turn(_get_starts), "outputs.Starts"),
    "GET /cache": Route(
        "the hit rates of this node's ranks",
        _in_turn(_get_cache),
        "cache.CacheJson",
        {"window": Annotated[_Window, _WINDOW]},
    ),
    "GET /metrics": Route("the metrics, for Prometheus", _in_turn(_get_metrics), text_type="text/plain"),
    "GET /events": Route(
        f"the events of this node, oldest first; a stream with `Accept: {STREAM}`",
        _get_events,
        list[Event],
        {"since": _Since, "wait": Annotated[QueryNumber, _WAIT]},
        messages={"message": Event},
    ),
    "GET /stream": Route(
        "events, status and hit rates whenever they change",
        _get_stream,
        query={"since": _Since, "lang": QueryLanguage},
        messages={"message": Event, "status": "status.PageStatusJson", "cache": "cache.CacheSeriesJson"},
    ),
    "GET /logs": Route(
        "the paths of a component's log files",
        _get_logs,
        "status.LogFilesJson",
        {"name": Annotated[str, Doc("the component")]},
        required=("name",),
    ),
    "GET /": Route("the web page", _in_turn(_get_page), text_type="text/html"),
    "GET /runbook": Route(
        "the runbook", _get_runbook, query={"lang": Annotated[str, Doc("zh for Chinese")]}, text_type="text/html"
    ),
    "GET /openapi.json": Route("the OpenAPI document of the port or the socket", _get_document, dict[str, Any]),
}
