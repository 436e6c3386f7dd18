"""Run yrnode's middleware for prefill and decode in the fake vLLM.

Only its exchanges are used, from the package that yrnode has copied into the rank. The middleware itself needs vLLM's
own classes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from importlib import import_module
from typing import Any

from aiohttp import web

from yrnode.fake_vllm.frontend import Frontend
from yrnode.fake_vllm.options import RESUMPTION, VllmOptions
from yrnode.fake_vllm.transfers import Transfers

CACHED_TOKENS = "num_cached_tokens"
EXCHANGE: web.RequestKey[Any] = web.RequestKey("exchange")
CLIENT_BODY = web.RequestKey("client_body", bytes)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class FakeExchanges:
    """Runs the middleware's prefill and decode exchanges, and is the `RankEngine` that they call."""

    def __init__(self, options: VllmOptions, frontend: Frontend, transfers: Transfers) -> None:
        self._options = options
        self._frontend = frontend
        self._transfers = transfers
        for name in ("connectors", "prefill", "decode", "stall_watch", "sent_streams"):
            import_module(f"{RESUMPTION}.{name}")
        self._package = import_module(RESUMPTION)
        self._stalls = self._package.stall_watch.StallWatch(self)
        self._streams = self._package.sent_streams.SentStreams()

    def attach(self, app: web.Application, handlers: Mapping[str, Handler]) -> None:
        self._frontend.on_output = self._record_output
        app.middlewares.insert(0, self._serve)
        for prefix in {"", self._options.root_path}:
            app.router.add_get(f"{prefix}{self._package.claims.PATH}{{id}}", self._get_claim)
            app.router.add_get(f"{prefix}{self._package.claims.AWAITED_PATH}", self._get_awaited)
            app.router.add_get(f"{prefix}{self._package.handoffs.SCHEDULER_PATH}", self._get_scheduler)
            app.router.add_get(f"{prefix}{self._package.sent_streams.PATH}{{id}}", self._get_stream)
            for path, handler in handlers.items():
                app.router.add_route(self._package.handoffs.METHOD, f"{prefix}{path}", handler)

    async def _get_claim(self, request: web.Request) -> web.Response:
        return web.Response(text=self._package.claims.read_claim(request.match_info["id"]).value)

    async def _get_awaited(self, _: web.Request) -> web.Response:
        return web.Response(text=str(self._package.claims.count_awaited()))

    async def _get_scheduler(self, _: web.Request) -> web.Response:
        return web.Response()

    async def _get_stream(self, request: web.Request) -> web.Response:
        progress = self._streams.describe(request.match_info["id"])
        return web.Response(body=progress, content_type=self._package.sent_streams.CONTENT_TYPE)

    def _include_stream(self, exchange: Any, request: web.Request) -> Any:
        stream_id = request.headers.get(self._package.sent_streams.ID_HEADER, "")
        return self._streams.include(exchange, stream_id)

    @web.middleware
    async def _serve(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        package = self._package
        stage, handoff_id, peer_url = (request.headers.get(name, "") for name in package.handoffs.REQUEST_HEADERS)
        name = request.headers.get(package.stalls.NAME_HEADER, "")
        is_prefill = stage == "prefill"
        if request.method == package.handoffs.METHOD and stage:
            kind = package.prefill.PrefillExchange if is_prefill else package.decode.DecodeExchange
            exchange = request[EXCHANGE] = kind(self, handoff_id, peer_url)
        elif name and not stage:
            exchange = request[EXCHANGE] = package.exchange.Exchange(self)
        else:
            return await handler(request)
        with exchange, self._stalls.include(exchange, name), self._include_stream(exchange, request):
            if stage == "decode":
                request[CLIENT_BODY] = exchange.take_handoffs(await request.read())
            response = await handler(request)
            if exchange.interruption:
                return await self._report_interruption(response, exchange.interruption.value)
            if is_prefill and exchange.is_complete:
                return web.Response(body=exchange.hand_over(), content_type=package.handoffs.CONTENT_TYPE)
            if is_prefill and exchange.request_ids and response.status == 200:
                return web.Response(status=500, text="the prefill rank has no handoff for a sequence")
            return response

    async def _report_interruption(self, response: web.StreamResponse, reason: str) -> web.StreamResponse:
        if not response.prepared:
            return web.Response(status=503, headers={self._package.handoffs.INTERRUPTION_HEADER: reason})
        marks = self._package.marks
        await response.write(marks.format_mark(marks.INTERRUPT, reason.encode()))
        return response

    def _record_output(self, request_id: str, text: str, held_tokens: int, cached_tokens: int) -> None:
        if exchange := self._package.exchange.BY_REQUEST_ID.get(request_id):
            place = self._transfers.describe_blocks(request_id, held_tokens) if held_tokens else None
            counts = {CACHED_TOKENS: cached_tokens}
            output = self._package.exchange.SequenceOutput(bool(text), params=place, cache_counts=counts)
            exchange.record_output(request_id, output)

    async def describe(self, request_ids: list[str]) -> dict[str, Any]:
        engine = self._package.engine
        found = await self._frontend.describe_requests(request_ids)
        return {
            key: engine.SequenceState(engine.SequencePhase(phase), count) for key, (phase, count) in found.items()
        }

    def list_unfinished(self, request_ids: list[str]) -> list[str]:
        return [key for engine in self._frontend.engines for key in request_ids if key in engine.pending_requests]

    async def abort(self, request_ids: list[str]) -> None:
        for engine in self._frontend.engines:
            for request_id in engine.pending_requests.keys() & request_ids:
                pending = engine.pending_requests[request_id]
                pending.outputs.put_nowait(("", "abort"))
                self._frontend.abort_request(request_id, pending)

    async def release(self, params: Mapping[str, Any]) -> None:
        self._transfers.free_blocks(params["remote_request_id"])

    def read_lease(self, params: Mapping[str, Any]) -> Any:
        return self._package.connectors.read_lease(params, {})

    def can_hold(self, prompts: list[tuple[str, int]]) -> bool:
        return sum(length for _, length in set(prompts)) < self._options.num_blocks * self._options.block_size
