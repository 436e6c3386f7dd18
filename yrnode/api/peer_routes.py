"""The peer API, with which commands and daemons on other nodes reach this one. It changes no component.

GET  /logs?name=&lines=&follow=&probes=     the output of `yrnode logs`, as JSON lines
GET  /logs/period?…&since=&until=           the same for a period, in seconds since the epoch
GET  /requests?query=                       the result of `yrnode requests` for its relay, as one JSON line
POST /requests/cancel?query=                the same with `--cancel`
GET  /collect?log_bytes=                    the files of `yrnode collect`, as JSON lines
GET  /status, /cache?window=                as on the node's own port
GET  /npus                                  its `NodeNpus`
GET  /traffic                               its `NodeTraffic`
POST /restart-check                         its `RestartCheck` for a `RestartQuery`
POST /traffic-check                         its `RelayEvidence` for a `TrafficQuery`
POST /verify/{check,counts,prompt}?name=    one step of `yrnode verify` for one rank of this node
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import TypeVar

from aiohttp import web

from yrnode.api.command_stream import CommandStreams
from yrnode.api.request_limits import Handler, create_error_response
from yrnode.api.routes import READ_ROUTES, create_empty_app, parse_number
from yrnode.api.timestamps import format_timestamp
from yrnode.config.cluster import Cluster
from yrnode.model.errors import UsageError
from yrnode.model.json_text import parse_json_or
from yrnode.model.message import CHINESE_SUFFIX, to_chinese
from yrnode.model.restart_check import RestartQuery
from yrnode.model.spec import ComponentSpec
from yrnode.node.daemon.node_handle import NodeHandle
from yrnode.node.routing.relay_evidence import TrafficQuery
from yrnode.process.python_command import build_yrnode_command
from yrnode.programs.vllm.client.cache_verification import LONG_PROMPT_TIMEOUT_S
from yrnode.programs.vllm.client.prompt_length import MAX_TOKENS
from yrnode.programs.vllm.client.verification import RankToVerify
from yrnode.programs.vllm.spec.verified_rank import describe_rank
from yrnode.store import codec
from yrnode.util.moments import MAX_MOMENT

MAX_LOG_READERS = 8
MAX_SEARCHES = 4
MAX_COLLECTIONS = 1

T = TypeVar("T")


async def _read_query(kind: type[T], request: web.Request) -> T:
    try:
        return codec.load_record(kind, parse_json_or(await request.read(), None))
    except codec.InvalidValueError as e:
        raise UsageError(f"invalid request: {e}") from None


class PeerRoutes:
    """The handlers of the peer API.

    `get_cluster` returns the cluster that this node runs, and `file` is its cluster file.
    """

    def __init__(
        self, node: NodeHandle, get_cluster: Callable[[], Cluster], file: str, redact: Callable[[str], str]
    ) -> None:
        self._node = node
        self._get_cluster = get_cluster
        self._options = ("-o", "json", "--config", file, "--node", node.identity.node)
        self._redact = redact
        self._log_readers = CommandStreams("logs", MAX_LOG_READERS)
        self._searches = CommandStreams("requests", MAX_SEARCHES)
        self._collections = CommandStreams("collect", MAX_COLLECTIONS)
        self._checked: dict[str, RankToVerify] = {}
        """By name. The check finds out the kind of a rank's server, on which the later steps depend."""

    def create_app(self) -> web.Application:
        @web.middleware
        async def require_node(request: web.Request, handler: Handler) -> web.StreamResponse:
            if self._is_from_node(request):
                return await handler(request)
            return create_error_response("the client's certificate has no address of a node of this cluster", 403)

        app = create_empty_app(self._node, require_node)
        app.router.add_get("/logs", self._get_logs, allow_head=False)
        app.router.add_get("/logs/period", self._get_logs, allow_head=False)
        app.router.add_get("/requests", self._search_requests, allow_head=False)
        app.router.add_post("/requests/cancel", self._search_requests)
        app.router.add_get("/collect", self._get_files, allow_head=False)
        for path in ("/status", "/cache"):
            app.router.add_get(path, READ_ROUTES[f"GET {path}"].handler)
        app.router.add_get("/npus", self._get_npus)
        app.router.add_get("/traffic", self._get_traffic)
        app.router.add_post("/restart-check", self._check_restart)
        app.router.add_post("/traffic-check", self._get_evidence)
        app.router.add_post("/verify/check", self._check_rank)
        app.router.add_post("/verify/counts", self._read_counts)
        app.router.add_post("/verify/prompt", self._send_prompt)
        return app

    def _is_from_node(self, request: web.Request) -> bool:
        """Whether the client's certificate has the address of a node.

        The CA of an external etcd, or of one with users, may also sign certificates for other clients.
        """
        certificate = request.get_extra_info("peercert") or {}
        addresses = {value for kind, value in certificate.get("subjectAltName", ()) if kind == "IP Address"}
        return any(node.address in addresses for node in self._get_cluster().nodes.values())

    def _find_spec(self, request: web.Request) -> ComponentSpec:
        name = request.query.get("name", "")
        components = self._node.create_snapshot().components
        if name not in components:
            raise UsageError(f"no component {ascii(name)[:80]}; there are: {', '.join(components) or 'none'}")
        return components[name].spec

    async def _get_logs(self, request: web.Request) -> web.StreamResponse:
        name = self._find_spec(request).name
        flags = [f"--{flag}" for flag in ("follow", "probes") if parse_number(request, flag)]
        for option in ("since", "until"):
            if option in request.query:
                flags.append(f"--{option}={format_timestamp(min(parse_number(request, option), MAX_MOMENT))}")
        count = ("-n", str(parse_number(request, "lines"))) if "lines" in request.query else ()
        arguments = (name, *count, *flags)
        return await self._log_readers.send_output(request, build_yrnode_command("logs", *arguments, *self._options))

    async def _search_requests(self, request: web.Request) -> web.StreamResponse:
        query = request.query.get("query", "")
        if not query.isprintable():
            raise UsageError("the query has control characters")
        flags = ["--cancel"] if request.method == "POST" else []
        command = build_yrnode_command("requests", f"--query={query}", *flags, *self._options)
        return await self._searches.send_output(request, command)

    async def _get_files(self, request: web.Request) -> web.StreamResponse:
        arguments = ("--stream", "--log-size", f"{parse_number(request, 'log_bytes')}B")
        command = build_yrnode_command("collect", *arguments, *self._options)
        return await self._collections.send_output(request, command)

    async def _get_npus(self, _: web.Request) -> web.Response:
        return web.json_response(asdict(self._node.report_npus()))

    async def _get_traffic(self, _: web.Request) -> web.Response:
        report = self._node.report_traffic()
        data = {**vars(report), "log_problem" + CHINESE_SUFFIX: to_chinese(report.log_problem)}
        # `asdict` would need several times as long for the steps of an hour.
        return web.json_response(text=json.dumps(data, default=vars))

    async def _get_evidence(self, request: web.Request) -> web.Response:
        query = await _read_query(TrafficQuery, request)
        return web.json_response(asdict(await self._node.report_evidence(query)))

    async def _check_restart(self, request: web.Request) -> web.Response:
        query = await _read_query(RestartQuery, request)
        return web.json_response(asdict(await self._node.report_restart_check(query)))

    def _create_rank(self, request: web.Request) -> RankToVerify:
        spec = self._find_spec(request)
        if spec.kind != "rank":
            raise UsageError(f"{spec.name} is not a rank")
        return describe_rank(self._get_cluster(), spec)

    def _find_checked_rank(self, request: web.Request) -> RankToVerify:
        return self._checked.get(request.query.get("name", "")) or self._create_rank(request)

    async def _check_rank(self, request: web.Request) -> web.Response:
        rank = self._create_rank(request)
        report = await rank.check()
        self._checked[rank.name] = rank
        return web.json_response(asdict(report.redact(self._redact)))

    async def _read_counts(self, request: web.Request) -> web.Response:
        counts = await self._find_checked_rank(request).read_counts()
        return web.json_response(asdict(counts) if counts else None)

    async def _send_prompt(self, request: web.Request) -> web.Response:
        rank = self._find_checked_rank(request)
        words = min(parse_number(request, "words"), 2 * MAX_TOKENS)
        timeout_s = parse_number(request, "timeout_ms") / 1000 or LONG_PROMPT_TIMEOUT_S
        result = await rank.send_prompt(parse_number(request, "seed"), words, timeout_s)
        return web.json_response(asdict(replace(result, error=self._redact(result.error))))
