"""The endpoints for completions, chat, messages and responses, with and without streaming."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import zlib
from importlib import import_module
from typing import Any

from aiohttp import web

from yrnode.fake_vllm.exchanges import CACHED_TOKENS, CLIENT_BODY, EXCHANGE
from yrnode.fake_vllm.frontend import Frontend, PendingRequest, read_output
from yrnode.fake_vllm.options import HAS_SCALE_DOWN, RESUMPTION, VllmOptions
from yrnode.fake_vllm.replies import (
    ChatReply,
    MessagesReply,
    ReplyFormat,
    ResponsesReply,
    TextReply,
    build_error_body,
)
from yrnode.fake_vllm.text_model import continue_text, split_tokens
from yrnode.fake_vllm.transfers import Transfers, has_mooncake, is_fatal

DEFAULT_MAX_TOKENS = 16
CRASH_MARK = "[fake:crash]"
STUCK_MARK = "[fake:stuck]"
"""A request with this text in its prompt makes no progress."""
ERROR_MARK = "[fake:error]"
"""A request with this text gets status 500 and harms no other, as one with a dead image link does in vLLM."""
FAULTED = "The engine has faulted and cannot accept new requests. Please try again later or on a different instance."


class BadRequest(Exception):
    def __init__(
        self, message: str, kind: str = "BadRequestError", status: int = 400, param: str | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.body = build_error_body(message, kind, status, param)


def tokenize(text: str) -> list[int]:
    """Return about one token per word, the same in every process."""
    return [zlib.crc32(piece.encode()) for piece in split_tokens(text)] or [0]


class MeteredOutputs:
    """Reads the outputs of a request, and counts them with the middleware's meter, as its hook does in vLLM.

    `earlier`: the tokens of a resumed stream. `prefill_hits`: those of its handoff.
    """

    def __init__(
        self, pending: PendingRequest, earlier: int, prefill_hits: int | None, *, is_transferred: bool
    ) -> None:
        self._pending = pending
        self._earlier = earlier
        self._prefill_hits = prefill_hits
        self._is_transferred = is_transferred
        self._meter: Any = None
        self._header = ""
        self._has_field = False

    def attach_meter(self, request: web.Request, journal: Any) -> None:
        """Begin to count, if a relay has sent the request."""
        module = import_module(f"{RESUMPTION}.token_meter")
        if module.marks.USAGE_HEADER in request.headers:
            self._header = module.marks.USAGE_HEADER
        if self._header or journal:
            self._meter = module.TokenMeter()
        if journal:
            journal.meter = self._meter
            self._has_field = journal.asks_for_usage_field

    async def read(self) -> tuple[str, str | None]:
        text, reason = await read_output(self._pending)
        if text and self._meter:
            if not self._meter.completion_tokens:
                cached = self._prefill_hits if self._is_transferred else self._pending.cached_tokens
                self._meter.add_prompt("", self._pending.prompt_tokens, cached)
                self._meter.completion_tokens = self._earlier
            self._meter.completion_tokens += 1
        return text, reason

    def take_mark(self) -> bytes:
        return self._meter.take_mark() if self._meter else b""

    def add_counts(self, response: web.Response) -> web.Response:
        if self._has_field:
            response.body = self._meter.add_field(response.body)
        if self._header and (counts := self._meter.format_counts()):
            response.headers[self._header] = counts.decode()
        return response


class Completions:
    def __init__(self, options: VllmOptions, frontend: Frontend, transfers: Transfers) -> None:
        self._options = options
        self._frontend = frontend
        self._transfers = transfers
        # The real middleware needs vLLM's classes, but its journal does not.
        package = options.middleware.partition(".")[0]
        sys.path += os.environ.get("PYTHONPATH", "").split(os.pathsep)[-1:] if package == RESUMPTION else []
        self._journal = import_module(f"{package}.journal") if package == RESUMPTION else None
        self._key_caches = None
        with contextlib.suppress(ImportError):
            self._key_caches = import_module(f"{RESUMPTION}.key_caches")
            self._key_caches.switch.record_key_caches()

    async def complete_text(self, request: web.Request) -> web.StreamResponse:
        body = await read_body(self._options, request)
        prompt = body.get("prompt")
        max_tokens = DEFAULT_MAX_TOKENS if body.get("max_tokens") is None else body["max_tokens"]
        if isinstance(prompt, list) and len(prompt) == 1 and isinstance(prompt[0], str | list):
            prompt = prompt[0]
        if isinstance(prompt, str):
            prompt = tokenize(prompt)
        if not isinstance(prompt, list) or not prompt or not all(isinstance(token, int) for token in prompt):
            raise BadRequest("prompt must be a string or a list of token ids")
        return await self._respond(request, body, prompt, max_tokens, TextReply)

    async def complete_chat(self, request: web.Request) -> web.StreamResponse:
        return await self._continue_chat(request, await read_body(self._options, request), ChatReply)

    async def create_message(self, request: web.Request) -> web.StreamResponse:
        return await self._continue_chat(request, await read_body(self._options, request), MessagesReply)

    async def count_tokens(self, request: web.Request) -> web.StreamResponse:
        return web.json_response({"input_tokens": len(_tokenize_chat(await read_body(self._options, request)))})

    async def create_response(self, request: web.Request) -> web.StreamResponse:
        body = await read_body(self._options, request)
        given = body.get("input")
        body["messages"] = [{"role": "user", "content": given}] if isinstance(given, str) else given
        body["max_tokens"] = body.get("max_output_tokens")
        return await self._continue_chat(request, body, ResponsesReply)

    async def _continue_chat(
        self, request: web.Request, body: dict[str, Any], form: type[ReplyFormat]
    ) -> web.StreamResponse:
        if form is not ResponsesReply:
            _check_tool_choice(self._options, body)
        tokens = _tokenize_chat(body)
        max_tokens = body.get("max_completion_tokens") or body.get("max_tokens")
        if max_tokens is None:
            max_tokens = max(1, self._options.max_model_len - len(tokens))
        return await self._respond(request, body, tokens, max_tokens, form)

    async def _respond(
        self, request: web.Request, body: dict[str, Any], tokens: list[int], max_tokens: Any, form: type[ReplyFormat]
    ) -> web.StreamResponse:
        if not isinstance(max_tokens, int) or max_tokens < 1:
            raise BadRequest(f"max_tokens must be at least 1, got {max_tokens}.", param="max_tokens")
        limit = self._options.max_model_len
        if len(tokens) + max_tokens > limit:
            raise BadRequest(
                f"This model's maximum context length is {limit} tokens. However, you requested {max_tokens} "
                f"output tokens and your prompt contains {len(tokens)} input tokens."
            )
        if HAS_SCALE_DOWN and self._frontend.has_faulted:
            raise BadRequest(FAULTED, "Service Unavailable", 503)
        journal = self._journal.take_ticket(body, form.api) if self._journal else None
        if any(isinstance(value, dict) for value in (body.get("vllm_xargs") or {}).values()):
            raise BadRequest("vllm_xargs: Input should be a valid string")
        earlier = []
        if journal:
            journal.is_handed_off = request.method != "POST"
        if EXCHANGE in request:
            request[EXCHANGE].journal = journal
        if journal and journal.is_marked and journal.earlier_steps:
            journal.set_prompt(tokens)
            earlier = [bytes(step).decode() for step in journal.earlier_steps]
        reply = form(body, len(tokens), has_reasoning=self._options.reasoning_parser is not None)
        request_id = reply.request_id
        is_chat = form is not TextReply
        rank = request.headers.get("X-data-parallel-rank", "")
        prompt = json.dumps(body.get("messages" if is_chat else "prompt"))
        if ERROR_MARK in prompt:
            raise BadRequest(f"cannot process {ERROR_MARK}", "InternalServerError", 500)
        prefill_hits = None
        if exchange := request.get(EXCHANGE):
            changes = exchange.add_sequence(request_id, tokens)
            body["kv_transfer_params"] = changes.params or body.get("kv_transfer_params")
            prefill_hits = changes.cache_counts.get(CACHED_TOKENS)
            if changes.is_prompt_only:
                body["stream"] = False
                max_tokens = 1
                earlier = []
        transfer = (body.get("kv_transfer_params") if has_mooncake(self._options) else None) or {}
        message = {
            "id": request_id,
            "tokens": tokens,
            "salt": self._choose_salt(request, None if form is MessagesReply else body.get("cache_salt")) or "",
            "max_tokens": max_tokens if self._options.samples_tokens else 1,
            "answer": continue_text(_get_last_text(body, is_chat))[:max_tokens],
            "generated": len(earlier),
            "ignore_eos": bool(body.get("ignore_eos")),
            "stuck": STUCK_MARK in prompt,
            "crash": CRASH_MARK in prompt or is_fatal(self._options, transfer),
            "keeps_blocks": bool(transfer.get("do_remote_decode")),
            "awaits_transfer": bool(transfer.get("do_remote_prefill")),
        }
        try:
            pending = self._frontend.submit_request(message, int(rank) if rank.isdecimal() else None)
        except LookupError as error:
            raise BadRequest(str(error)) from None
        if message["awaits_transfer"] and not message["crash"]:
            self._transfers.start_fetch(pending.engine, request_id, transfer)
        outputs = MeteredOutputs(pending, len(earlier), prefill_hits, is_transferred=bool(message["awaits_transfer"]))
        if self._journal:
            outputs.attach_meter(request, journal)
        try:
            if body.get("stream"):
                if journal and journal.is_marked and not earlier:
                    journal.set_prompt(tokens)
                return await self._stream(request, outputs, reply, journal, earlier)
            texts = []
            reason = None
            while reason is None:
                text, reason = await outputs.read()
                texts.append(text)
            if reason == "error":
                raise BadRequest("Internal server error", "InternalServerError", 500)
            response = reply.build_response("".join(texts), reason, sum(map(bool, texts)))
            place = None
            if reason == "length" and message["keeps_blocks"]:
                place = self._transfers.describe_blocks(request_id, len(tokens))
            # vLLM's metrics do not count an interrupted request as an error.
            is_cut = journal and reason == "abort" and not (exchange and exchange.interruption)
            response["kv_transfer_params"] = place
            return outputs.add_counts(web.json_response(response, status=503 if is_cut else 200))
        finally:
            self._frontend.abort_request(request_id, pending)

    def _choose_salt(self, request: web.Request, own: str | None) -> str | None:
        """Apply the rule of yrnode's plug-in if the rank has it. `own`: the salt from the request's body."""
        if self._key_caches is None:
            return own
        has_several_keys = self._key_caches.key_gate.has_several_keys()
        caller = self._key_caches.identify_caller(request.headers, has_several_keys=has_several_keys)
        salt: str | None = caller.choose_salt(own)
        return salt

    async def _stream(
        self, request: web.Request, outputs: MeteredOutputs, reply: ReplyFormat, journal: Any, earlier: list[str]
    ) -> web.StreamResponse:
        """Stream a response as server-sent events.

        In the `journal`, the tokens of a step are the bytes of its text.
        """
        # If the engine dies before the first token, the client still gets status 500.
        text, reason = await outputs.read()
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream; charset=utf-8"})
        await response.prepare(request)
        texts = list(earlier)

        async def send_events(*events: bytes) -> None:
            if EXCHANGE in request and request[EXCHANGE].interruption:
                return
            for event in events:
                marked = journal.mark(event) if journal else event
                await response.write(outputs.take_mark() + marked)

        async def send_step(text: str, reason: str | None) -> None:
            if text:
                texts.append(text)
            if journal:
                journal.add_step(text.encode(), reason)
            if reason == "error" and not isinstance(reply, TextReply):
                raise RuntimeError("Internal server error")
            if reason != "error" or len(texts) > len(earlier):
                await send_events(reply.format_step(text, reason))

        try:
            if journal:
                await response.write(journal.begin())
            await send_events(*reply.format_beginning(), *(reply.format_step(replayed, None) for replayed in earlier))
            await send_step(text, reason)
            while not reason:
                text, reason = await outputs.read()
                await send_step(text, reason)
            await send_events(*reply.format_end("".join(texts), reason, len(texts)))
        except RuntimeError as error:
            if journal:
                journal.is_finished = True
            await send_events(*reply.format_failure(str(error)))
        if EXCHANGE not in request:
            await response.write_eof()
        return response


async def read_body(options: VllmOptions, request: web.Request) -> dict[str, Any]:
    try:
        body = json.loads(request.get(CLIENT_BODY) or await request.read())
    except ValueError as error:
        raise BadRequest(f"JSON decode error: {error}") from None
    if not isinstance(body, dict):
        raise BadRequest("the body must be a JSON object")
    if not body.get("model"):
        body["model"] = options.served_model_name[0]
    if body["model"] not in options.served_model_name:
        raise BadRequest(f"The model `{body['model']}` does not exist.", "NotFoundError", 404, "model")
    return body


def _check_tool_choice(options: VllmOptions, body: dict[str, Any]) -> None:
    choice = body.get("tool_choice") or ("auto" if body.get("tools") else "none")
    # The Messages API has an object for every choice.
    kind = choice.get("type") if isinstance(choice, dict) else choice
    if kind == "none" or (options.enable_auto_tool_choice and options.tool_call_parser):
        return
    if kind == "auto":
        raise BadRequest('"auto" tool choice requires --enable-auto-tool-choice and --tool-call-parser to be set')
    raise BadRequest(f'tool_choice="{choice}" requires --tool-call-parser to be set')


def _tokenize_chat(body: dict[str, Any]) -> list[int]:
    messages = body.get("messages")
    if not isinstance(messages, list) or not all(isinstance(message, dict) for message in messages):
        raise BadRequest("messages must be a list of messages")
    return tokenize("\n".join(f"<|{m.get('role')}|>{_get_text(m.get('content'))}" for m in messages))


def _get_last_text(body: dict[str, Any], is_chat: bool) -> str:
    """Return the text that the response continues, which is empty for a prompt of token IDs."""
    if is_chat:
        return _get_text(body["messages"][-1].get("content")) if body["messages"] else ""
    prompt = body["prompt"][0] if isinstance(body["prompt"], list) else body["prompt"]
    return prompt if isinstance(prompt, str) else ""


def _get_text(content: Any) -> str:
    """Return the text of a message, whose content may be a list of parts."""
    if isinstance(content, list):
        return "".join(part.get("text", "") for part in content if isinstance(part, dict))
    return "" if content is None else str(content)
