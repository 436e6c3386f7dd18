"""The outer layer of the middleware: run each relayed request in an `Exchange`, and serve the `/yrnode/` routes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Iterator

from yrnode.injected.middleware import asgi, claims, handoffs, marks, sent_streams, switch
from yrnode.injected.middleware.asgi import Application, Message, Receive, Send
from yrnode.injected.middleware.client_errors import hook_handlers
from yrnode.injected.middleware.decode import DecodeExchange
from yrnode.injected.middleware.exchange import Exchange
from yrnode.injected.middleware.handoffs import HandoffStage
from yrnode.injected.middleware.outline import read_outline
from yrnode.injected.middleware.prefill import PrefillExchange
from yrnode.injected.middleware.stall_watch import StallWatch
from yrnode.injected.middleware.stalls import NAME_HEADER
from yrnode.injected.middleware.vllm_engine import CURRENT_EXCHANGE, HookedEngine

_UNSUPPORTED_FIELDS = ("use_beam_search", "background", "previous_response_id")
"""The request fields that are refused with prefill/decode disaggregation.

With them, decode would create sequences that prefill has not computed, or create them after the request's end.
"""
_CHAT_PATHS = ("/chat/completions", "/chat/completions/batch", "/invocations")


class ExchangeLayer:
    _stalls: StallWatch

    def __init__(self, app: Application) -> None:
        self._app = app
        self._engine: HookedEngine | None = None
        self._streams = sent_streams.SentStreams()
        self._defect = ""
        """Why the engine hook could not be installed in this vLLM, or an empty string."""

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        # The next request of a connection may inherit the context of this one.
        CURRENT_EXCHANGE.set(None)
        method = scope.get("method")
        if method in ("POST", handoffs.METHOD):
            self._hook_engine(scope)
        if method == "GET" and claims.PATH in scope["path"]:
            state = claims.read_claim(scope["path"].rpartition("/")[2])
            await asgi.send_response(send, 200, {"content-type": "text/plain"}, state.value.encode())
        elif method == "GET" and sent_streams.PATH in scope["path"]:
            progress = self._streams.describe(scope["path"].rpartition("/")[2])
            await asgi.send_response(send, 200, {"content-type": sent_streams.CONTENT_TYPE}, progress)
        elif method == "GET" and scope["path"].endswith(claims.AWAITED_PATH):
            await asgi.send_response(send, 200, {"content-type": "text/plain"}, b"%d" % claims.count_awaited())
        elif method == "GET" and scope["path"].endswith(handoffs.SCHEDULER_PATH):
            self._hook_engine(scope)
            has_plugin = self._engine is not None and await self._engine.describe([]) is not None
            await asgi.send_response(send, 200 if has_plugin else 501, {}, b"")
        elif method == handoffs.METHOD and asgi.read_header(scope, handoffs.STAGE_HEADER):
            await self._serve_stage(scope, receive, send)
        elif method == "POST" and self._engine and asgi.read_header(scope, NAME_HEADER):
            exchange = Exchange(self._engine)
            CURRENT_EXCHANGE.set(exchange)
            with self._watch(exchange, scope):
                await self._run_interruptibly(exchange, scope, receive, send)
        else:
            await self._app(scope, receive, send)

    @contextlib.contextmanager
    def _watch(self, exchange: Exchange, scope: Message) -> Iterator[None]:
        name = asgi.read_header(scope, NAME_HEADER)
        stream_id = asgi.read_header(scope, sent_streams.ID_HEADER)
        with exchange, self._stalls.include(exchange, name), self._streams.include(exchange, stream_id):
            yield

    def _hook_engine(self, scope: Message) -> None:
        if self._engine is None and not self._defect:
            try:
                engine = HookedEngine(scope["app"].state.engine_client)
                self._stalls = StallWatch(engine)
                self._engine = engine
                hook_handlers(scope["app"].state)
            except Exception as e:
                self._defect = switch.describe_error(e)

    async def _serve_stage(self, scope: Message, receive: Receive, send: Send) -> None:
        if self._engine is None:
            await asgi.send_error(send, 500, f"the handoff does not work with this vLLM: {self._defect}")
            return
        stage, handoff_id, peer_url = (asgi.read_header(scope, name) for name in handoffs.REQUEST_HEADERS)
        kind = PrefillExchange if HandoffStage(stage) is HandoffStage.PREFILL else DecodeExchange
        exchange: PrefillExchange | DecodeExchange = kind(self._engine, handoff_id, peer_url)
        CURRENT_EXCHANGE.set(exchange)
        scope["method"] = "POST"
        with self._watch(exchange, scope):
            # The first read makes the server send 100 Continue.
            request = await asgi.read_body(receive)
            if request["type"] == "http.disconnect":
                return
            receive = asgi.put_back(request, receive)
            if isinstance(exchange, DecodeExchange):
                request["body"] = exchange.take_handoffs(request["body"])
                await self._run_interruptibly(exchange, scope, receive, send)
            elif refusal := _find_refusal(request["body"]):
                await asgi.send_error(send, 400, refusal)
            else:
                exchange.may_drop_prompt_scores = _is_plain_echo(scope["path"], request["body"])
                request["body"] = _turn_off_stream_and_store(scope["path"], request["body"])
                await self._run_prefill(exchange, scope, receive, send)

    async def _run_prefill(self, exchange: PrefillExchange, scope: Message, receive: Receive, send: Send) -> None:
        """Run the request, and respond with its handoffs.

        A request without any gets an error or vLLM's own response.
        """
        answer: list[Message] = []

        async def keep(message: Message) -> None:
            answer.append(message)

        try:
            await self._app(scope, receive, keep)
        except Exception:
            # A parser of tool calls may fail on the single token.
            if not (exchange.is_complete or exchange.interruption or exchange.refusal):
                raise
        needs_decode = bool(exchange.request_ids) or scope["path"].endswith(marks.APIS)
        if exchange.interruption:
            await _send_interruption(send, exchange.interruption)
        elif exchange.refusal:
            await asgi.send_error(send, 400, exchange.refusal)
        elif exchange.is_complete:
            await asgi.send_response(send, 200, {"content-type": handoffs.CONTENT_TYPE}, exchange.hand_over())
        elif needs_decode and answer and answer[0]["status"] == 200:
            await asgi.send_error(send, 500, "the prefill rank has no handoff for a sequence")
        else:
            for message in answer:
                await send(message)

    async def _run_interruptibly(self, exchange: Exchange, scope: Message, receive: Receive, send: Send) -> None:
        """Run the request.

        After an interruption, send its reason in place of the rest of the response. vLLM itself would report the
        aborted response as a success.
        """
        start: Message | None = None

        # A coroutine of its own would cost time for each chunk.
        def send_until_interrupted(message: Message) -> Awaitable[None]:
            nonlocal start
            if exchange.interruption:
                return asyncio.sleep(0)
            start = start or message
            return send(message)

        try:
            await self._app(scope, receive, send_until_interrupted)
        except Exception:
            if not exchange.interruption:
                raise
        if exchange.interruption and start is None:
            await _send_interruption(send, exchange.interruption)
        elif exchange.interruption and start and asgi.begins_event_stream(start):
            mark = marks.format_mark(marks.INTERRUPT, exchange.interruption.value.encode())
            await send({"type": "http.response.body", "body": mark})


def _find_refusal(body: bytes) -> str:
    for name in _UNSUPPORTED_FIELDS:
        with contextlib.suppress(ValueError, RecursionError, AttributeError):
            if f'"{name}"'.encode() in body and read_outline(body).get(name):
                return f"{name} does not work with separate prefill and decode; remove it"
    return ""


def _is_plain_echo(path: str, body: bytes) -> bool:
    """Return whether this is a chat with `echo` that needs no prompt logprobs, which vLLM computes anyway."""
    with contextlib.suppress(ValueError, RecursionError, AttributeError):
        if path.endswith(_CHAT_PATHS) and b'"echo"' in body and (fields := read_outline(body)).get("messages"):
            # The stream of a chat has only the logprobs of its output.
            shows_scores = fields.get("logprobs") and fields.get("stream") is not True
            return not shows_scores and fields.get("prompt_logprobs") is None
    return False


def _turn_off_stream_and_store(path: str, body: bytes) -> bytes:
    """Return the body for prefill, with `stream` and `store` turned off.

    Without a stream, every error has its HTTP status. The keys are appended, because the last of two equal keys
    counts, which saves parsing.
    """
    added = b',"stream":false' if b'"stream"' in body else b""
    if b'"stream_options"' in body:
        added += b',"stream_options":null'
    if path.endswith(marks.RESPONSES):
        added += b',"store":false'
    trimmed = body.rstrip()
    return trimmed[:-1] + added + b"}" if added and trimmed.endswith(b"}") else body


async def _send_interruption(send: Send, reason: handoffs.Interruption) -> None:
    await asgi.send_response(send, 503, {handoffs.INTERRUPTION_HEADER: reason.value}, b"")
