"""The `--middleware` of vLLM's API server. It changes nothing for a request that is not a relay's."""

from __future__ import annotations

import json
from collections.abc import Awaitable
from functools import partial
from typing import Any

from yrnode.injected.middleware import asgi, key_gate, marks, switch
from yrnode.injected.middleware.asgi import Application, Message, Receive, Send
from yrnode.injected.middleware.client_errors import describe_client_error
from yrnode.injected.middleware.exchange_layer import ExchangeLayer
from yrnode.injected.middleware.handoffs import STAGE_HEADER
from yrnode.injected.middleware.journal import StreamJournal, take_ticket
from yrnode.injected.middleware.outline import read_outline
from yrnode.injected.middleware.preemption import withhold_preempted
from yrnode.injected.middleware.prefill import PrefillExchange
from yrnode.injected.middleware.replay import CURRENT, Replay, hook_engine
from yrnode.injected.middleware.token_meter import CURRENT_METER, MeteredResponse, TokenMeter
from yrnode.injected.middleware.vllm_engine import CURRENT_EXCHANGE


class Resumption:
    """The class that `--middleware` names: the exchange layer around the replay layer.

    Only the replay layer can be switched off.
    """

    def __init__(self, app: Application) -> None:
        self._app = app
        self._layers = ExchangeLayer(_ReplayLayer(app))

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if key_gate.admits(scope):
            await self._layers(scope, receive, send)
            return
        # vLLM checks the key only further inside. Until then, the layers would read the body, and query a peer that
        # the request names. The context may be that of the connection's previous request.
        CURRENT.set(None)
        CURRENT_METER.set(None)
        CURRENT_EXCHANGE.set(None)
        await self._app(scope, receive, send)


class _ReplayLayer:
    """The inner layer of the middleware: it reports a request's tokens, marks its stream, and replays its steps."""

    def __init__(self, app: Application) -> None:
        self._app = app
        self._engine: Any = None

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        replay = None
        is_post = scope.get("method") == "POST"
        asks_for_usage = is_post and bool(asgi.read_header(scope, marks.USAGE_HEADER))
        if is_post and scope["path"].endswith(marks.APIS):
            request = await asgi.read_body(receive)
            receive = asgi.put_back(request, receive)
            send = withhold_preempted(send, request["body"])
            replay = self._create_replay(scope, request)

        # The sample proxies pass on a ticket, but no header.
        meter = TokenMeter() if asks_for_usage or replay else None
        if meter:
            asks_for_field = replay is not None and replay.journal.asks_for_usage_field
            send = MeteredResponse(send, meter, may_add_header=asks_for_usage, may_add_field=asks_for_field).send
        # The next request of a connection may inherit the context of this one.
        CURRENT.set(replay)
        CURRENT_METER.set(meter)
        if replay is None:
            await self._app(scope, receive, send)
            return
        replay.journal.meter = meter
        answer = _MarkedAnswer(send, replay.journal)
        try:
            await self._app(scope, receive, answer.send)
        except Exception:
            journal = replay.journal
            if not (answer.is_stream and (journal.refusal or journal.client_error or journal.has_generation_error)):
                raise
            # In these cases /v1/responses raises an exception, and sends no event that could carry the mark.
            await answer.send({"type": "http.response.body"})

    def _create_replay(self, scope: Message, message: Message) -> Replay | None:
        """Return the `Replay` for a request with a usable ticket, or None.

        A ticket with earlier steps is removed from the message. An empty one stays, which saves encoding the body
        again.
        """
        if marks.TICKET.encode() not in message.get("body", b""):
            return None
        has_steps = marks.GUARD.encode() in message["body"]
        if not has_steps and isinstance(CURRENT_EXCHANGE.get(), PrefillExchange):
            return None
        try:
            body = json.loads(message["body"]) if has_steps else read_outline(message["body"])
        except (ValueError, RecursionError):
            return None
        if self._engine is None and not switch.is_off():
            with switch.turning_off_at_errors():
                switch.read_identity()
                hook_engine(scope["app"].state.engine_client)
                self._engine = scope["app"].state.engine_client
        journal = take_ticket(body, marks.find_api(scope["path"]))
        if has_steps:
            message["body"] = json.dumps(body).encode()
        if journal is None or self._engine is None:
            return None
        journal.is_handed_off = bool(asgi.read_header(scope, STAGE_HEADER))
        if exchange := CURRENT_EXCHANGE.get():
            exchange.journal = journal
        return Replay(self._engine, journal, partial(describe_client_error, scope["app"].state))


class _MarkedAnswer:
    """Sends one response, and lets its journal add the marks if it is a stream."""

    def __init__(self, send: Send, journal: StreamJournal) -> None:
        self.is_stream = False
        self._send = send
        self._journal = journal

    def send(self, message: Message) -> Awaitable[None]:
        if self.is_stream:
            message["body"] = self._journal.mark(message.get("body", b""))
        elif message["type"] == "http.response.start":
            return self._begin(message)
        return self._send(message)

    async def _begin(self, message: Message) -> None:
        self.is_stream = asgi.begins_event_stream(message)
        # vLLM reports half an answer as a success when it stops.
        await self._send({**message, "status": 503} if self._journal.is_aborted else message)
        if self.is_stream:
            await self._send({"type": "http.response.body", "body": self._journal.begin(), "more_body": True})
