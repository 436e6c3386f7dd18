"""Request a completion of one token: the only proof that an engine generates.

`/health` also returns 200 while the engine hangs. The result depends on `finish_reason` and `usage`, because the text
of one token may be empty.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import aiohttp

from yrnode.checks.check_context import Check, CheckTarget
from yrnode.checks.http import SKIP_TLS_VERIFICATION, classify_request_error, describe_request_error
from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.model.redaction import shorten_text
from yrnode.store.http_responses import parse_json, read_at_most

LONG_PROMPT_WORDS = 320
"""Each word is at least one token, so the prompt fills more than two blocks of 128 tokens."""
MIN_PROMPT_WORDS = 40
TRANSFER = "kv_transfer_params"
MIN_ONE_TOKEN = {"min_tokens": 1}
"""If prefill generates a stop token, it keeps no blocks, and a router gives the whole prompt to decode."""


@dataclass(frozen=True)
class ModelServer:
    """A server or router. `key`: its API key, empty for none. `rank`: selects one of several engines behind it.
    `is_decode`: it only takes prompts that a prefill rank has computed (`handshake.py`)."""

    url: str
    model: str
    key: str
    rank: int | None = None
    is_decode: bool = False

    @property
    def headers(self) -> dict[str, str]:
        headers = {"Authorization": f"Bearer {self.key}"} if self.key else {}
        return headers if self.rank is None else {**headers, "X-data-parallel-rank": str(self.rank)}


@dataclass(frozen=True)
class Prompt:
    """`fields`: more keys of the request."""

    text: str
    fields: Mapping[str, Any] = field(default_factory=dict)


def create_server(params: Mapping[str, Any]) -> ModelServer:
    """`params`: those of a `CompletionCheck`."""
    return ModelServer(
        params["url"], params["model"], params["key"], params.get("rank"), params.get("is_decode", False)
    )


class CompletionCheck(Check):
    """params: `url` (with root path), `model`, `key` (API key, may be empty), `rank` (only with several engines),
    `is_decode` (optional)."""

    @property
    def server(self) -> ModelServer:
        return create_server(self.params)

    async def probe(self, target: CheckTarget) -> CheckResult:
        return await self.complete(create_short_prompt(**MIN_ONE_TOKEN))

    async def complete(self, prompt: Prompt) -> CheckResult:
        started_at = time.monotonic()
        try:
            result = await request_token(self.context.http, self.server, prompt)
            return replace(result, waited_s=time.monotonic() - started_at)
        except aiohttp.ClientError as e:
            return classify_request_error(e, f"completion: {describe_request_error(e)}")


async def request_token(http: aiohttp.ClientSession, server: ModelServer, prompt: Prompt) -> CheckResult:
    """Raises aiohttp.ClientError."""
    return evaluate_completion(*await request_completion(http, server, prompt, 1))


async def request_completion(
    http: aiohttp.ClientSession, server: ModelServer, prompt: Prompt, max_tokens: int, *, chat: bool = False
) -> tuple[int, Any]:
    """Request a completion without streaming. Return the HTTP status and the body: decoded JSON, or else its text.

    `chat`: send the prompt as a chat with one message. The content of the answer may then be null, if the model has a
    reasoning parser.
    """
    if server.is_decode and not prompt.fields.get(TRANSFER, {}).get("do_remote_prefill"):
        raise ValueError(f"{server.url} is a decode rank, and must not get an ordinary prompt")
    request: dict[str, Any] = {"model": server.model, "max_tokens": max_tokens, "temperature": 0, **prompt.fields}
    request |= {"messages": [{"role": "user", "content": prompt.text}]} if chat else {"prompt": prompt.text}
    path = "chat/completions" if chat else "completions"
    # The query marks the request in access logs, so that `yrnode logs` can leave it out.
    url = f"{server.url}/v1/{path}?probe=yrnode"
    async with http.post(url, json=request, headers=server.headers, ssl=SKIP_TLS_VERIFICATION) as response:
        body = await read_at_most(response)
        try:
            return response.status, parse_json(body)
        except ValueError:
            return response.status, body.decode("utf-8", "replace")


def create_short_prompt(**fields: Any) -> Prompt:
    """A new prompt: an answer to a known one could come from a cache."""
    return Prompt(f"canary {time.time_ns()}", fields)


def create_long_prompts(words: int) -> Iterator[str]:
    """A new prompt of several cache blocks, and shorter ones in case the server rejects it, perhaps as too long."""
    yield " ".join(secrets.token_hex(1) for _ in range(words))
    if words > MIN_PROMPT_WORDS:
        yield from create_long_prompts(words // 2)


def evaluate_completion(status: int, body: Any, *, by_router: bool = False) -> CheckResult:
    """Return whether the engine has generated a token; unknown if the server rejects the request itself.

    `by_router`: the answer came through a router, which may omit the usage.
    """
    if status in (401, 403):
        return _reject(f"canary not authorised (HTTP {status})")
    if status in (400, 404, 405, 422, 501):
        return _reject(f"canary not supported (HTTP {status}: {describe_error(body)})")
    if status != 200:
        return fail(f"completion: HTTP {status}: {describe_error(body)}")
    try:
        finish_reason = body["choices"][0]["finish_reason"]
        tokens = int(body["usage"]["completion_tokens"]) if body.get("usage") or not by_router else 1
    except (KeyError, IndexError, TypeError, ValueError, AttributeError):
        return fail(f"completion: HTTP 200 without a completion: {describe_error(body)}", invalid_body=1)
    if finish_reason not in ("length", "stop", "tool_calls") or tokens < 1:
        return fail(f"completion: finish_reason {finish_reason}, {tokens} tokens")
    return ok(f"completion: {tokens} token, finish_reason {finish_reason}")


def _reject(reason: str) -> CheckResult:
    """The server works, which is enough for a start, but the engine was not tested."""
    return unknown(f"{reason}: the server responds, but the engine was not tested", passes_gate=True, refused=1)


def describe_error(body: Any) -> str:
    if isinstance(body, dict):
        error = body.get("error", body)
        body = error.get("message", error) if isinstance(error, dict) else error
    return shorten_text(" ".join(str(body).split()), 160)
