"""Request a completion of one token: the only proof that an engine generates.

`/health` also returns 200 while the engine hangs. The result depends on `finish_reason` and `usage`, because the text
of one token may be empty.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import aiohttp

from yrnode.checks.check_context import Check, CheckTarget
from yrnode.checks.engine_activity import EngineActivity
from yrnode.checks.http import SKIP_TLS_VERIFICATION, classify_request_error, describe_request_error
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok, unknown
from yrnode.model.redaction import shorten_text
from yrnode.store.http_responses import parse_json, read_at_most
from yrnode.store.http_transport import run_with_timeout

LONG_PROMPT_WORDS = 320
"""Each word is at least one token, so the prompt fills more than two blocks of 128 tokens."""
MIN_PROMPT_WORDS = 40


@dataclass(frozen=True)
class ModelServer:
    """A server or router. `key`: its API key, empty for none. `rank`: selects one of several engines behind it."""

    url: str
    model: str
    key: str
    rank: int | None = None

    @property
    def headers(self) -> dict[str, str]:
        headers = {"Authorization": f"Bearer {self.key}"} if self.key else {}
        return headers if self.rank is None else {**headers, "X-data-parallel-rank": str(self.rank)}


class CompletionCheck(Check):
    """params: `url` (with root path), `model`, `key` (API key, may be empty), `rank` (only with several engines)."""

    async def probe(self, target: CheckTarget) -> CheckResult:
        return await self.complete(create_short_prompt())

    async def complete(self, prompt: str) -> CheckResult:
        server = ModelServer(self.params["url"], self.params["model"], self.params["key"], self.params.get("rank"))
        started_at = time.monotonic()
        try:
            result = evaluate_completion(*await request_completion(self.context.http, server, prompt, 1))
            return replace(result, waited_s=time.monotonic() - started_at)
        except aiohttp.ClientError as e:
            return classify_request_error(e, f"completion: {describe_request_error(e)}")


class PeriodicCompletionCheck(CompletionCheck):
    """A check that does not send a request in every probe, and otherwise repeats its last result."""

    _last = unknown("no request sent yet")
    _sent_at = 0.0
    _has_passed = False

    def save_result(self, result: CheckResult) -> CheckResult:
        self._last, self._sent_at = result, self.get_time()
        self._has_passed = self._has_passed or result.status is CheckStatus.OK or result.passes_gate
        return result

    def repeat_result(self, reason: str) -> CheckResult:
        return replace(self._last, detail=f"{self._last.detail}{reason}")

    async def send_canary(self, activity: EngineActivity, timeout_s: float) -> CheckResult:
        """Send a short prompt. asyncio.TimeoutError if it is not answered in time."""
        activity.record_canary_sent()
        try:
            result = await run_with_timeout(self.complete(create_short_prompt()), timeout_s)
        finally:
            activity.record_canary_ended()
        if result.status is CheckStatus.OK:
            activity.record_canary_answered(self.get_time())
        return result


async def request_completion(
    http: aiohttp.ClientSession, server: ModelServer, prompt: str, max_tokens: int, *, chat: bool = False
) -> tuple[int, Any]:
    """Request a completion without streaming. Return the HTTP status and the body: decoded JSON, or else its text.

    `chat`: send the prompt as a chat with one message. The content of the answer may then be null, if the model has a
    reasoning parser.
    """
    request: dict[str, Any] = {"model": server.model, "max_tokens": max_tokens, "temperature": 0}
    request |= {"messages": [{"role": "user", "content": prompt}]} if chat else {"prompt": prompt}
    path = "chat/completions" if chat else "completions"
    # The query marks the request in access logs, so that `yrnode logs` can leave it out.
    url = f"{server.url}/v1/{path}?probe=yrnode"
    async with http.post(url, json=request, headers=server.headers, ssl=SKIP_TLS_VERIFICATION) as response:
        body = await read_at_most(response)
        try:
            return response.status, parse_json(body)
        except ValueError:
            return response.status, body.decode("utf-8", "replace")


def create_short_prompt() -> str:
    """A new prompt: an answer to a known one could come from a cache."""
    return f"canary {time.time_ns()}"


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
        return _reject(f"canary not supported (HTTP {status}: {_get_error(body)})")
    if status != 200:
        return fail(f"completion: HTTP {status}: {_get_error(body)}")
    try:
        finish_reason = body["choices"][0]["finish_reason"]
        tokens = int(body["usage"]["completion_tokens"]) if body.get("usage") or not by_router else 1
    except (KeyError, IndexError, TypeError, ValueError, AttributeError):
        return fail(f"completion: HTTP 200 without a completion: {_get_error(body)}")
    if finish_reason not in ("length", "stop", "tool_calls") or tokens < 1:
        return fail(f"completion: finish_reason {finish_reason}, {tokens} tokens")
    return ok(f"completion: {tokens} token, finish_reason {finish_reason}")


def _reject(reason: str) -> CheckResult:
    """The server works, which is enough for a start, but the engine was not tested."""
    return unknown(f"{reason}: the server responds, but the engine was not tested", passes_gate=True, refused=1)


def _get_error(body: Any) -> str:
    if isinstance(body, dict):
        error = body.get("error", body)
        body = error.get("message", error) if isinstance(error, dict) else error
    return shorten_text(" ".join(str(body).split()), 160)
