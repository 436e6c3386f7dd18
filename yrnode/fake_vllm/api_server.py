"""The API server: vLLM's HTTP endpoints in front of one or more engines."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import logging
import os
import signal
import socket
import ssl
import uuid
from collections.abc import Callable

from aiohttp import web
from prometheus_client import Counter

from yrnode.fake_vllm.completions import BadRequest, Completions
from yrnode.fake_vllm.exchanges import EXCHANGE, FakeExchanges, Handler
from yrnode.fake_vllm.faults import Faults
from yrnode.fake_vllm.frontend import EngineDeadError, Frontend
from yrnode.fake_vllm.link import Link, Message
from yrnode.fake_vllm.metrics_page import MetricsPage
from yrnode.fake_vllm.options import (
    HAS_SCALE_DOWN,
    RELEASE,
    RESUMPTION,
    VERSION,
    VllmOptions,
    list_api_keys,
    load_key_gate,
)
from yrnode.fake_vllm.other_tasks import OtherTasks
from yrnode.fake_vllm.process_titles import write_access_line, write_log_record
from yrnode.fake_vllm.replies import build_error_body
from yrnode.fake_vllm.transfers import Transfers

UNCOUNTED_ROUTES = ("/metrics", "/health", "/load", "/ping", "/version", "/yrnode/")
FAULT_TOLERANCE_PATH = "/v1/fault_tolerance" if HAS_SCALE_DOWN else "/fault_tolerance"
INSTRUCTIONS = ("retry", "scale_down") if HAS_SCALE_DOWN else ("retry",)


class VllmApiServer:
    def __init__(self, options: VllmOptions, stop_engines: Callable[[], None]) -> None:
        self._options = options
        self._stop_engines = stop_engines
        self._frontend = Frontend(self._options, self._handle_engine_death)
        self._transfers = Transfers(self._options, self._frontend)
        completions = Completions(self._options, self._frontend, self._transfers)
        self._faults = Faults(self._options.fake_faults, min(self._options.local_ranks, default=0))
        labels = ("handler", "method", "status")
        self._http_requests = Counter("http_requests", "Number of requests.", labels, registry=None)
        self._active_requests = 0
        self._idle = asyncio.Event()
        self._ended = asyncio.Event()
        self._idle.set()
        self._credentials = {f"Bearer {key}" for key in list_api_keys(self._options)}
        self._app = web.Application(middlewares=[self._count_response, self._guard_request], client_max_size=1 << 28)
        add_get = self._app.router.add_get
        add_post = self._app.router.add_post
        routes = OtherTasks(self._options, self._frontend).list_routes()
        if self._options.task == "generate":
            routes["/v1/completions"] = completions.complete_text
        if self._options.task in ("generate", "chat"):
            routes["/v1/chat/completions"] = completions.complete_chat
            routes["/v1/messages"] = completions.create_message
            routes["/v1/messages/count_tokens"] = completions.count_tokens
            routes["/v1/responses"] = completions.create_response
        routes = {path: self._count_requests(handler) for path, handler in routes.items()}
        if self._options.middleware.startswith(RESUMPTION):
            FakeExchanges(self._options, self._frontend, self._transfers).attach(self._app, routes)
        for prefix in {"", self._options.root_path}:
            add_get(f"{prefix}/health", self._get_health)
            if RELEASE >= (0, 35):
                add_get(f"{prefix}/health_generate", self._probe_engines)
            add_get(f"{prefix}/ping", self._get_health)
            add_post(f"{prefix}/ping", self._get_health)
            add_get(f"{prefix}/version", self._get_version)
            add_get(f"{prefix}/load", self._get_load)
            add_get(f"{prefix}/metrics", self._get_metrics)
            add_get(f"{prefix}/v1/models", self._get_models)
            for path, handler in routes.items():
                add_post(f"{prefix}{path}", handler)
            if os.environ.get("VLLM_SERVER_DEV_MODE") == "1":
                add_post(f"{prefix}/sleep", self._set_sleep_level)
                add_post(f"{prefix}/wake_up", self._set_sleep_level)
                add_get(f"{prefix}/is_sleeping", self._get_sleep_state)
            if self._options.enable_fault_tolerance:
                add_get(f"{prefix}{FAULT_TOLERANCE_PATH}/status", self._get_engine_status)
                add_post(f"{prefix}{FAULT_TOLERANCE_PATH}/apply", self._apply_instruction)

    @web.middleware
    async def _count_response(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        # As in vLLM, a request whose client leaves counts as 2xx.
        status = 200
        try:
            response = await handler(request)
            status = response.status
            return response
        finally:
            route = "none" if status == 404 and request.match_info.http_exception else request.path
            route = route.removeprefix(self._options.root_path)
            method = "POST" if EXCHANGE in request else request.method
            if not route.startswith(UNCOUNTED_ROUTES):
                self._http_requests.labels(route, method, f"{status // 100}xx").inc()

    @web.middleware
    async def _guard_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Check the API key, return errors in vLLM's format, and write the access log."""
        path = request.path.removeprefix(self._options.root_path)
        is_protected = self._credentials and _needs_key(request.method, path)
        if self._frontend.is_dead and self._frontend.has_faulted:
            await self._ended.wait()
        response: web.StreamResponse
        try:
            if is_protected and request.headers.get("Authorization") not in self._credentials:
                response = web.json_response({"error": "Unauthorized"}, status=401)
            else:
                response = await handler(request)
        except BadRequest as error:
            response = web.json_response(error.body, status=error.status)
        except web.HTTPException as error:
            response = web.json_response({"detail": error.reason}, status=error.status)
        except Exception as error:
            write_log_record("ERROR", f"{type(error).__name__}: {error}")
            response = web.json_response(build_error_body(str(error), "InternalServerError", 500), status=500)
        if not self._options.disable_uvicorn_access_log:
            host, port = ((request.transport and request.transport.get_extra_info("peername")) or ("-", 0))[:2]
            line = f'{host}:{port} - "{request.method} {request.path_qs} HTTP/1.1"'
            write_access_line(f"{line} {response.status} {response.reason or ''}".rstrip())
        return response

    def _count_requests(self, handler: Handler) -> Handler:
        async def count(request: web.Request) -> web.StreamResponse:
            # As in vLLM, a request counts once its body has arrived.
            await request.read()
            self._active_requests += 1
            self._idle.clear()
            try:
                effect = self._faults.reach("api")
                if effect == "silence":
                    await asyncio.Event().wait()
                return web.Response() if effect == "empty" else await handler(request)
            finally:
                self._active_requests -= 1
                if not self._active_requests:
                    self._idle.set()

        return count

    async def _get_health(self, _: web.Request) -> web.Response:
        return web.Response(status=503 if self._frontend.is_dead else 200)

    async def _probe_engines(self, request: web.Request) -> web.Response:
        if self._frontend.is_dead:
            return web.json_response({"status": "not_ready", "reason": "engine_dead"}, status=503)
        late = await self._frontend.probe_engines(float(request.query.get("timeout_s", 20)))
        problem = {"status": "not_ready", "reason": "probe_timeout", "engine_ranks": late}
        return web.json_response(problem, status=503) if late else web.Response()

    async def _set_sleep_level(self, request: web.Request) -> web.Response:
        level = int(request.query.get("level", 1)) if request.path.endswith("/sleep") else None
        await self._frontend.call_sleep(level is not None)
        for engine in self._frontend.engines:
            engine.metrics.sleep_level = level
        return web.Response()

    async def _get_sleep_state(self, _: web.Request) -> web.Response:
        return web.json_response({"is_sleeping": await self._frontend.call_sleep(None)})

    async def _get_engine_status(self, _: web.Request) -> web.Response:
        """Respond with the last fault tolerance status that each engine has sent."""
        engines = [{"id": engine.metrics.rank, **engine.status_entry} for engine in self._frontend.engines]
        return web.json_response({"schema_version": 1, "total_engines": len(engines), "engines": engines})

    async def _apply_instruction(self, request: web.Request) -> web.Response:
        try:
            body = json.loads(await request.read())
        except ValueError:
            body = None
        if problem := _find_instruction_problem(body) if isinstance(body, dict) else "Invalid JSON format":
            raise BadRequest(problem, "Bad Request")
        request_id = body["request_id"] if HAS_SCALE_DOWN else str(uuid.uuid4())
        for engine in self._frontend.engines:
            if engine.status_entry.get("ft_state") == "recovering":
                write_log_record("WARNING", f"[FT] Rejecting {request_id}: another recovery is in progress")
                continue
            if HAS_SCALE_DOWN:
                engine.status_entry.pop("ft_error", None)
                engine.status_entry.update(ft_state="recovering", last_ft_request_id=request_id)
            engine.send({"params": {}, **body, "op": "instruction", "request_id": request_id})
        message = f"Request accepted; poll {FAULT_TOLERANCE_PATH}/status for updates."
        return web.json_response({"message": message, "request_id": request_id}, status=202)

    async def _get_version(self, _: web.Request) -> web.Response:
        return web.json_response({"version": f"{VERSION}+fake"})

    async def _get_load(self, _: web.Request) -> web.Response:
        load = self._active_requests if self._options.enable_server_load_tracking else 0
        return web.json_response({"server_load": load})

    async def _get_metrics(self, _: web.Request) -> web.Response:
        engines = [engine.metrics for engine in self._frontend.engines]
        page = MetricsPage(self._options.served_model_name[0], engines)
        text = page.render(not self._options.disable_log_stats, self._http_requests)
        return web.Response(text=text, content_type="text/plain", charset="utf-8")

    async def _get_models(self, _: web.Request) -> web.Response:
        options = self._options
        created = int(self._frontend.engines[0].metrics.created)
        model = {"object": "model", "created": created, "owned_by": "vllm", "root": options.model, "parent": None}
        model["max_model_len"] = options.max_model_len
        models = [{"id": name, **model} for name in options.served_model_name]
        return web.json_response({"object": "list", "data": models})

    async def run(self, links: dict[int, Link], http_socket: socket.socket) -> None:
        """Serve with engines that are ready, until SIGTERM or the death of one."""
        options = self._options
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self._terminate)
        await self._frontend.connect(links)
        await self._transfers.listen()
        runner = web.AppRunner(self._app, access_log=None, handler_cancellation=True, shutdown_timeout=0.2)
        await runner.setup()
        context = None
        if options.ssl_certfile:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            context.load_cert_chain(options.ssl_certfile, options.ssl_keyfile)
        site = web.SockSite(runner, http_socket, ssl_context=context)
        await site.start()
        scheme = "https" if context else "http"
        address = f"unix:{options.uds}" if options.uds else f"{scheme}://{options.host}:{options.port}"
        write_log_record("INFO", f"Starting vLLM server on {address}")
        write_access_line("Application startup complete.")
        await self._ended.wait()
        write_access_line("Shutting down")
        await site.stop()
        if options.fake_hang_on_term and self._frontend.is_stopping:
            self._stop_engines()
            write_access_line("Waiting for connections to close. (CTRL+C to force quit)")
            await self._idle.wait()
        self._frontend.end_requests()
        await runner.cleanup()
        write_access_line("Application shutdown complete.")

    def _terminate(self) -> None:
        """End the server after `--shutdown-timeout`, or as soon as no request is left. The port stays open."""
        if not self._frontend.is_stopping:
            self._frontend.is_stopping = True
            self._drain_task = asyncio.create_task(self._drain())

    async def _drain(self) -> None:
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._idle.wait(), self._options.shutdown_timeout)
        self._ended.set()

    def _handle_engine_death(self) -> None:
        """Respond with status 503 for a moment, then exit with code 0. After a fault without recovery, hang."""
        write_log_record("ERROR", f"EngineDeadError: {EngineDeadError.LOGGED}")
        if not os.environ.get("VLLM_KEEP_ALIVE_ON_ENGINE_DEATH") and not self._frontend.has_faulted:
            asyncio.get_running_loop().call_later(self._options.fake_death_linger, self._ended.set)


async def serve_requests(
    options: VllmOptions, links: dict[int, Link], http_socket: socket.socket, stop_engines: Callable[[], None]
) -> None:
    logging.getLogger("asyncio").setLevel(logging.CRITICAL)
    await VllmApiServer(options, stop_engines).run(links, http_socket)


def _find_instruction_problem(body: Message) -> str | None:
    params = body.get("params", {})
    request_id = body.get("request_id")
    if not body.get("instruction"):
        return "'instruction' is required."
    if body["instruction"] not in INSTRUCTIONS:
        return f"Invalid instruction: '{body['instruction']}'."
    if not isinstance(params, dict):
        return "'params' must be an object."
    if HAS_SCALE_DOWN and not (isinstance(request_id, str) and request_id):
        return "'request_id' must be a non-empty string."
    if RELEASE >= (0, 35) and not isinstance(params.get("abort", False), bool):
        return "'abort' must be a boolean."
    return None


@functools.cache
def _needs_key(method: str, path: str) -> bool:
    """Apply the rule of yrnode's plug-in if the rank has it, and otherwise that of vLLM."""
    gate = load_key_gate()
    return not gate.is_open(method, path) if gate else path.startswith("/v1")
