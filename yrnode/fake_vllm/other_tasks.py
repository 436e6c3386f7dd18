"""The endpoints of models that do not continue a text: embeddings, scores, classes, pooling and transcriptions."""

from __future__ import annotations

import email
import io
import random
import uuid
import wave
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from aiohttp import web

from yrnode.fake_vllm.completions import CRASH_MARK, STUCK_MARK, BadRequest, read_body, tokenize
from yrnode.fake_vllm.frontend import Frontend, read_output
from yrnode.fake_vllm.options import VllmOptions

_RESULTS = {
    "/v1/embeddings": ("embedding", ("embed",)),
    "/v1/score": ("score", ("embed", "score")),
    "/classify": ("probs", ("classify", "score")),
    "/pooling": ("data", ("embed", "score", "classify", "token_classify")),
}
"""Maps each route to the key of its result, and to the tasks that have the route."""
VECTOR_LENGTH = 8


class OtherTasks:
    def __init__(self, options: VllmOptions, frontend: Frontend) -> None:
        self._options = options
        self._frontend = frontend

    def list_routes(self) -> dict[str, Callable[[web.Request], Awaitable[web.StreamResponse]]]:
        task = self._options.task
        if task == "transcription":
            return {"/v1/audio/transcriptions": self._transcribe}
        return {path: partial(self._pool, key) for path, (key, tasks) in _RESULTS.items() if task in tasks}

    async def _pool(self, key: str, request: web.Request) -> web.Response:
        body = await read_body(self._options, request)
        texts = [body.get(name) for name in (("text_1", "text_2") if key == "score" else ("input",))]
        if not all(isinstance(text, str) for text in texts):
            raise BadRequest("the input must be a string")
        text = " ".join(map(str, texts))
        await self._compute(text)
        numbers = random.Random(text)  # noqa: S311  the same text has the same result
        vector = [numbers.random() for _ in range(VECTOR_LENGTH)]
        result: Any = vector[0] if key == "score" else vector
        return web.json_response({"object": "list", "model": body["model"], "data": [{"index": 0, key: result}]})

    async def _transcribe(self, request: web.Request) -> web.Response:
        form = await _parse_form(request)
        try:
            with wave.open(io.BytesIO(form["file"])) as sound:
                seconds = round(sound.getnframes() / sound.getframerate())
        except (KeyError, EOFError, wave.Error):
            raise BadRequest("Invalid or unsupported audio file.") from None
        text = await self._compute(f"a sound of {seconds} s")
        return web.json_response({"text": text, "usage": {"type": "duration", "seconds": seconds}})

    async def _compute(self, text: str) -> str:
        """Run one step of an engine. As in vLLM, these routes ignore the header that selects a rank."""
        tokens = tokenize(text)
        request_id = f"pool-{uuid.uuid4().hex}"
        if len(tokens) >= self._options.max_model_len:
            raise BadRequest(f"This model's maximum context length is {self._options.max_model_len} tokens.")
        message = {"id": request_id, "tokens": tokens, "max_tokens": 1, "ignore_eos": False}
        message |= {"stuck": STUCK_MARK in text, "crash": CRASH_MARK in text}
        message |= {"keeps_blocks": False, "awaits_transfer": False}
        pending = self._frontend.submit_request(message, None)
        try:
            output, reason = await read_output(pending)
        finally:
            self._frontend.abort_request(request_id, pending)
        if reason not in ("stop", "length"):
            raise BadRequest("Internal server error", "InternalServerError", 500)
        return output


async def _parse_form(request: web.Request) -> dict[Any, Any]:
    """Return the parts of a multipart form whose body has already been read."""
    head = f"Content-Type: {request.headers.get('Content-Type')}\r\n\r\n".encode()
    parts = email.message_from_bytes(head + await request.read()).walk()
    return {part.get_param("name", header="content-disposition"): part.get_payload(decode=True) for part in parts}
