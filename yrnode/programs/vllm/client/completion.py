"""Send the test request that fits a server (`server_kinds.py`): the only proof that an engine computes.

`/health` also returns 200 while the engine hangs.
"""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from typing import Any

import aiohttp

from yrnode.model.check_params import ServerParams
from yrnode.model.check_result import CheckResult, CheckStatus, fail, ok, unknown
from yrnode.model.json_text import decode_body
from yrnode.model.message import Message
from yrnode.model.redaction import shorten_text
from yrnode.programs.base.checks.http import classify_request_error, describe_request_error, send_request
from yrnode.programs.vllm.client.own_requests import OwnRequests
from yrnode.programs.vllm.client.request_ledger import LedgerEntry, RequestLedger
from yrnode.programs.vllm.client.server_kinds import (
    CHAT,
    COMPLETION,
    EMBEDDING,
    ENCODER,
    FORM_ERRORS,
    KINDS,
    InvalidAnswer,
    ServerKind,
)
from yrnode.store.http_responses import MAX_ANSWER_BYTES, MAX_PAGE_BYTES

TRANSFER = "kv_transfer_params"
MIN_ONE_TOKEN = {"min_tokens": 1}
"""If prefill generates a stop token, it keeps no blocks, and a router gives the whole prompt to decode."""
PROBE_QUERY = "?probe=yrnode"
"""It marks a request in access logs, so that `yrnode logs` can leave it out."""
_NO_ROUTE = (404, 405, 501)
_OTHER_KIND = (*_NO_ROUTE, 400, 403, 422)
"""After these statuses, the request of another kind may fit."""
_NOT_FINITE = "Out of range float values"
"""Without orjson, vLLM cannot write NaN, and reports that as a bad request."""


@dataclass
class ModelServer:
    """A server or router. `key`: its API key, empty for none. `rank`: selects one of several engines behind it.
    `is_decode`: it only takes prompts that a prefill rank has computed (`decode_tests.py`). `is_encoder`: it only
    runs the encoder of a multimodal model."""

    url: str
    model: str
    key: str
    rank: int | None = None
    is_decode: bool = False
    is_encoder: bool = False
    first_rank: int = 0
    """With hybrid balancing, a request counts the engines from the server's first one, and the metrics from 0."""
    hands_off: bool = False
    """A test may use the relay's handoff with this prefill rank."""
    owner: OwnRequests | None = field(default=None, compare=False, repr=False)
    """None unless this process also watches the engine."""
    kind: ServerKind | None = field(default=None, init=False, compare=False, repr=False)
    """None until it has answered a test request that was sent with this object."""

    @property
    def generates(self) -> bool:
        """Whether it continues a text, which is assumed until its kind is known."""
        return not self.is_encoder and (self.kind is None or self.kind.generates)

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks that select its engine in the metrics."""
        return () if self.rank is None else (self.rank,)

    def with_default_key(self, other: ModelServer) -> ModelServer:
        """Return the server with the other's API key if it has none.

        A key from a script of `env_from` is known only on the rank's node, and is probably the same on all.
        """
        return replace(self, key=self.key or other.key)

    def count_test(self, request: Mapping[str, Any]) -> AbstractContextManager[LedgerEntry]:
        """Return the context for a request that must not count as a client's."""
        ledger = self.owner.ledger if self.owner else RequestLedger()
        return ledger.count(request.get("max_tokens", request.get("max_output_tokens", 1)))

    @property
    def headers(self) -> dict[str, str]:
        headers = {"Authorization": f"Bearer {self.key}"} if self.key else {}
        return headers if self.rank is None else {**headers, "X-data-parallel-rank": str(self.rank - self.first_rank)}


@dataclass(frozen=True)
class Prompt:
    """The prompt of a test request. `fields`: more keys of a request for tokens."""

    text: str
    fields: Mapping[str, Any] = field(default_factory=dict)
    complete_handoff: Callable[[Mapping[str, Any]], Awaitable[tuple[int, Any]]] | None = None
    """Sends the request to decode, on the connection that has claimed the blocks of this prompt."""


def create_server(params: ServerParams) -> ModelServer:
    server = ModelServer(params["url"], params["model"], params["key"], params.get("rank"))
    server = replace(server, first_rank=params.get("first_rank", 0))
    return replace(server, is_decode=params.get("is_decode", False), is_encoder=params.get("is_encoder", False))


async def probe_server(
    http: aiohttp.ClientSession, server: ModelServer, prompt: Prompt, *, by_router: bool = False
) -> CheckResult:
    """Return the result of `request_token` with its duration, or the reason why the request has failed."""
    started_at = time.monotonic()
    try:
        result = await request_token(http, server, prompt, by_router=by_router)
    except aiohttp.ClientError as e:
        return classify_request_error(e, Message("completion: {}", "补全测试：{}", describe_request_error(e)))
    return replace(result, waited_s=time.monotonic() - started_at)


async def request_token(
    http: aiohttp.ClientSession, server: ModelServer, prompt: Prompt, *, by_router: bool = False
) -> CheckResult:
    """Request one token, or the smallest result of another kind of server. Raises aiohttp.ClientError.

    Until the server has answered, the kinds are tried in turn. `by_router`: as for `evaluate_completion`.
    """
    rejections = []
    for kind in _list_kinds(server, prompt):
        status, body = await _request_kind(http, server, kind, prompt, {})
        result = evaluate_completion(status, body, by_router=by_router, kind=kind)
        if result.status is CheckStatus.OK:
            server.kind = kind
            result = replace(result, measurements={"prompt_tokens": count_prompt_tokens(body)})
        elif status in _NO_ROUTE:
            # A rollout may have put another model behind a router.
            server.kind = None
        if result.status is not CheckStatus.UNKNOWN or status not in _OTHER_KIND:
            return result
        rejections.append((describe_error(body).endswith("Not Found"), result))
    # A route that exists explains best why the request was rejected.
    return min(rejections, key=lambda rejection: rejection[0])[1]


def _list_kinds(server: ModelServer, prompt: Prompt) -> tuple[ServerKind, ...]:
    if server.is_encoder:
        return (ENCODER,)
    if server.is_decode or TRANSFER in prompt.fields:
        # The blocks of prefill are those of this prompt, without a chat template.
        return (COMPLETION,)
    return (server.kind,) if server.kind else KINDS


async def request_completion(
    http: aiohttp.ClientSession, server: ModelServer, prompt: Prompt, max_tokens: int, *, chat: bool = False
) -> tuple[int, Any]:
    """Request a completion without streaming. Return the HTTP status and the body: decoded JSON, or else its text.

    `chat`: send the prompt as a chat with one message. The content of the answer may then be null, if the model has a
    reasoning parser.
    """
    return await _request_kind(http, server, CHAT if chat else COMPLETION, prompt, {"max_tokens": max_tokens})


async def request_embedding(http: aiohttp.ClientSession, server: ModelServer, text: str) -> tuple[int, Any]:
    """Return the same as `request_completion`."""
    return await _request_kind(http, server, EMBEDDING, Prompt(text), {})


async def _request_kind(
    http: aiohttp.ClientSession, server: ModelServer, kind: ServerKind, prompt: Prompt, fields: Mapping[str, Any]
) -> tuple[int, Any]:
    request = {"model": server.model, **kind.build_fields(prompt.text), **fields}
    request |= prompt.fields if kind.generates else {}
    if prompt.complete_handoff:
        return await prompt.complete_handoff(request)
    # Some models return a vector for each token.
    limit = MAX_ANSWER_BYTES if kind.generates else MAX_PAGE_BYTES
    return await send_test_request(http, server, kind.path, request, limit)


async def send_test_request(
    http: aiohttp.ClientSession,
    server: ModelServer,
    path: str,
    request: Mapping[str, Any],
    limit: int = MAX_ANSWER_BYTES,
) -> tuple[int, Any]:
    """Send a request that does not count as a client's. Return the same as `request_completion`."""
    if server.is_decode and not request.get(TRANSFER, {}).get("do_remote_prefill"):
        raise ValueError(f"{server.url} is a decode rank, and must not get an ordinary prompt")
    content: dict[str, Any] = {"data": _build_form(request)} if "file" in request else {"json": request}
    url = server.url + path + PROBE_QUERY
    with server.count_test(request) as entry:
        status, data = await send_request(http, "POST", url, limit, headers=server.headers, **content)
        body = decode_body(data)
        entry.record_response(status, read_usage(body, "completion_tokens"))
    return status, body


def _build_form(request: Mapping[str, Any]) -> aiohttp.FormData:
    form = aiohttp.FormData({name: str(value) for name, value in request.items() if name != "file"})
    form.add_field("file", request["file"], filename="canary.wav", content_type="audio/wav")
    return form


def create_short_prompt(**fields: Any) -> Prompt:
    """Create a new prompt, because the response to a known one could come from a cache."""
    return Prompt(f"canary {time.time_ns()}", fields)


def create_long_prompt(words: int, seed: int | None = None) -> Prompt:
    """Create a prompt of random words. With the same `seed` it is the same on every node. Without one it is new."""
    return Prompt(random.Random(seed).randbytes(words).hex(" "))  # noqa: S311  no secret


def count_prompt_tokens(body: Any) -> int:
    """Return the prompt's tokens as the server has counted them, or 0 if the response lacks the number."""
    return read_usage(body, "prompt_tokens") or 0


def read_usage(body: Any, key: str) -> int | None:
    try:
        return int(body["usage"][key])
    except FORM_ERRORS:
        return None


def evaluate_completion(
    status: int, body: Any, *, by_router: bool = False, kind: ServerKind = COMPLETION
) -> CheckResult:
    """Return whether the engine has given a valid answer; unknown if the server rejects the request itself.

    `by_router`: the answer came through a router, which may omit the usage.
    """
    if status == 400 and _NOT_FINITE in describe_error(body):
        return fail(
            Message(
                "{}: its values are not finite (HTTP 400: {})",
                "{}：数值不是有限值（HTTP 400：{}）",
                kind.name,
                describe_error(body),
            ),
            invalid_body=1,
        )
    if status in (401, 403):
        return _reject(
            Message("canary not authorised ({})", "测试请求未通过鉴权（{}）", describe_response(status, body))
        )
    if 400 <= status < 500 or status == 501:
        outcome = Message("not supported", "不受支持") if status in _OTHER_KIND else "rejected"
        return _reject(Message("canary {} ({})", "测试请求{}（{}）", outcome, describe_response(status, body)))
    if status == 503:
        return fail(Message("{}: {}", "{}：{}", kind.name, describe_response(status, body)), unavailable=1)
    if status != 200:
        return fail(Message("{}: {}", "{}：{}", kind.name, describe_response(status, body)))
    try:
        lacks_usage = by_router and not body.get("usage")
        answer = {**body, "usage": {"completion_tokens": 1}} if lacks_usage else body
        return ok(Message("{}: {}", "{}：{}", kind.name, kind.describe_answer(answer)))
    except InvalidAnswer as e:
        # The server's metrics show an aborted completion, but count a useless vector as a success.
        return (
            fail(Message("{}: {}", "{}：{}", kind.name, e))
            if kind.generates
            else fail(Message("{}: {}", "{}：{}", kind.name, e), invalid_body=1)
        )
    except FORM_ERRORS:
        expected = Message("a completion", "补全结果") if kind.generates else Message("a result", "结果")
        return fail(
            Message(
                "{}: HTTP 200 without {}: {}", "{}：HTTP 200，但没有{}：{}", kind.name, expected, describe_error(body)
            ),
            invalid_body=1,
        )


def _reject(reason: str) -> CheckResult:
    """Return the result for a test that the server has rejected.

    The server works, which is enough for a start, but the engine was not tested.
    """
    return unknown(
        Message("{}: the server responds, but the engine was not tested", "{}：服务端有响应，但未测试引擎", reason),
        passes_gate=True,
        refused=1,
    )


def describe_response(status: int, body: Any) -> str:
    """Return the status, and the message of the server if it has sent any."""
    return Message("HTTP {}: {}", "HTTP {}：{}", status, describe_error(body)) if body else f"HTTP {status}"


def describe_error(body: Any) -> str:
    if isinstance(body, dict):
        error = body.get("error", body.get("detail", body))
        body = error.get("message", error) if isinstance(error, dict) else error
    return shorten_text(" ".join(str(body).split()), 160)
