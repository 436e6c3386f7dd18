"""Each kind of server gets the request that fits it, and only a valid answer is a success."""

from __future__ import annotations

import io
import wave
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.conftest import COMPLETION, Serve
from yrnode.model.check_result import CheckStatus
from yrnode.programs.vllm.client.completion import TRANSFER, ModelServer, Prompt, evaluate_completion, request_token
from yrnode.programs.vllm.client.server_kinds import ENCODER, KINDS
from yrnode.programs.vllm.client.verification import RankToVerify, verify_ranks

BY_NAME = {kind.name: kind for kind in (*KINDS, ENCODER)}
NAN, INFINITE = float("nan"), float("inf")
PROMPT = Prompt("hello", {"min_tokens": 1})


def result_of(key: str, value: Any) -> dict[str, Any]:
    return {"data": [{"index": 0, key: value}]}


def tokens(reason: str, count: int) -> dict[str, Any]:
    return {"choices": [{"finish_reason": reason}], "usage": {"completion_tokens": count}}


ANSWERS = {
    "completion": COMPLETION,
    "chat": COMPLETION,
    "embedding": result_of("embedding", [0.0, -0.5]),
    "score": result_of("score", -6.4),
    "classification": result_of("probs", [0.1, 0.9]),
    "pooling": result_of("data", [[0.1], [0.2]]),
    "transcription": {"text": ""},
}


class Server:
    """`answers`: status and body by path. Every other path does not exist."""

    def __init__(self, *kinds: str) -> None:
        self.answers: dict[str, tuple[int, Any]] = {BY_NAME[name].path: (200, ANSWERS[name]) for name in kinds}
        self.paths: list[str] = []
        self.request: dict[str, Any] = {}

    async def start(self, serve: Serve, **roles: bool) -> ModelServer:
        async def health(_: web.Request) -> web.Response:
            return web.Response()

        url = await serve(web.get("/health", health), web.post("/{path:.*}", self._answer))
        return ModelServer(url, "m", "", **roles)

    async def _answer(self, request: web.Request) -> web.Response:
        self.paths.append(request.path)
        if request.content_type == "application/json":
            self.request = await request.json()
        else:
            form = await request.post()
            with form["file"].file as file:
                self.request = {**form, "file": file.read()}
        status, body = self.answers.get(request.path, (404, {"detail": "Not Found"}))
        return web.json_response(body, status=status)


@pytest.mark.parametrize("name", ANSWERS)
async def test_the_kind_is_found_once(http: aiohttp.ClientSession, serve: Serve, name: str) -> None:
    mock = Server(name)
    server = await mock.start(serve)
    assert (await request_token(http, server, PROMPT)).detail.startswith(f"{name}: ")
    assert server.kind is BY_NAME[name]
    mock.paths.clear()
    assert (await request_token(http, server, PROMPT)).status is CheckStatus.OK
    assert mock.paths == [server.kind.path]
    assert mock.request["model"] == "m"
    assert ("min_tokens" in mock.request) == (name in ("completion", "chat"))


async def test_a_transcription_is_one_token_of_a_short_sound(http: aiohttp.ClientSession, serve: Serve) -> None:
    mock = Server("transcription")
    await request_token(http, await mock.start(serve), PROMPT)
    with wave.open(io.BytesIO(mock.request["file"])) as sound:
        assert sound.getnframes() == sound.getframerate()
    assert mock.request["max_completion_tokens"] == "1"


@pytest.mark.parametrize("status", [400, 403, 404, 405, 501])
async def test_a_disabled_route_leads_to_the_next(http: aiohttp.ClientSession, serve: Serve, status: int) -> None:
    mock = Server("chat")
    mock.answers["/v1/completions"] = status, {"error": {"message": "disabled"}}
    assert (await request_token(http, await mock.start(serve), PROMPT)).status is CheckStatus.OK


@pytest.mark.parametrize(
    ("status", "expected"),
    [(200, "fail"), (500, "fail"), (503, "fail"), (401, "unknown"), (408, "unknown"), (429, "unknown")],
)
async def test_another_route_does_not_hide_an_error(
    http: aiohttp.ClientSession, serve: Serve, status: int, expected: str
) -> None:
    mock = Server("score")
    mock.answers["/v1/embeddings"] = status, {}
    server = await mock.start(serve)
    assert (await request_token(http, server, PROMPT)).status.value == expected
    assert (mock.paths[-1], server.kind) == ("/v1/embeddings", None)


async def test_a_rejection_is_that_of_a_route_that_exists(http: aiohttp.ClientSession, serve: Serve) -> None:
    mock = Server()
    mock.answers["/v1/score"] = 404, {"error": {"message": "The model `m` does not exist."}}
    result = await request_token(http, await mock.start(serve), PROMPT)
    assert (result.status, result.passes_gate, result.measurements) == (CheckStatus.UNKNOWN, True, {"refused": 1})
    assert "does not exist" in result.detail


async def test_the_kind_is_found_again_after_a_change(http: aiohttp.ClientSession, serve: Serve) -> None:
    mock = Server("embedding")
    server = await mock.start(serve)
    await request_token(http, server, PROMPT)
    mock.answers = Server("completion").answers
    results = [(await request_token(http, server, PROMPT)).status for _ in range(2)]
    assert results == [CheckStatus.UNKNOWN, CheckStatus.OK]


async def test_a_decode_rank_gets_no_other_kind_of_request(http: aiohttp.ClientSession, serve: Serve) -> None:
    mock = Server("chat", "embedding")
    server = await mock.start(serve, is_decode=True)
    result = await request_token(http, server, Prompt("hello", {TRANSFER: {"do_remote_prefill": True}}))
    assert (result.status, mock.paths) == (CheckStatus.UNKNOWN, ["/v1/completions"])


@pytest.mark.parametrize("is_encoder", [True, False])
async def test_only_an_encoder_may_return_no_token(
    http: aiohttp.ClientSession, serve: Serve, is_encoder: bool
) -> None:
    mock = Server()
    mock.answers["/v1/completions"] = 200, tokens("stop", 0)
    result = await request_token(http, await mock.start(serve, is_encoder=is_encoder), PROMPT)
    assert result.status is (CheckStatus.OK if is_encoder else CheckStatus.FAIL)


@pytest.mark.parametrize(
    ("name", "body", "is_valid"),
    [
        ("embedding", result_of("embedding", [[0.0, 1.0], [0.0, 0.0]]), True),
        ("embedding", result_of("embedding", [0.0, 0.0]), False),
        ("embedding", result_of("embedding", []), False),
        ("embedding", result_of("embedding", [0.5, NAN]), False),
        ("embedding", result_of("embedding", [0.5, None]), False),
        ("embedding", result_of("embedding", [INFINITE]), False),
        ("embedding", result_of("embedding", [10**400]), False),
        ("embedding", result_of("embedding", "AAAA"), False),
        ("embedding", {"data": []}, False),
        ("score", result_of("score", 0.0), True),
        ("score", result_of("score", None), False),
        ("classification", result_of("probs", [NAN, NAN]), False),
        ("classification", result_of("probs", []), False),
        ("pooling", result_of("data", []), True),
        ("pooling", result_of("data", [[1.0], [NAN]]), False),
        ("transcription", {"text": None}, False),
        ("encoder", tokens("length", 1), True),
        ("encoder", tokens("abort", 0), False),
        *((name, body, False) for name in BY_NAME for body in ("", None, [], {}, {"error": {"message": "x"}})),
    ],
)
def test_only_a_valid_body_is_a_success(name: str, body: Any, is_valid: bool) -> None:
    for by_router in (False, True):
        result = evaluate_completion(200, body, kind=BY_NAME[name], by_router=by_router)
        assert result.status is (CheckStatus.OK if is_valid else CheckStatus.FAIL)
        # Without it, the successes in the server's metrics would outweigh the failure.
        assert ("invalid_body" in result.measurements) != is_valid


def test_nan_is_an_error_although_vllm_calls_it_a_bad_request() -> None:
    body = {"error": {"message": "Out of range float values are not JSON compliant", "code": 400}}
    assert evaluate_completion(400, body, kind=BY_NAME["embedding"]).status is CheckStatus.FAIL


@pytest.mark.parametrize("name", ["embedding", "score", "transcription"])
async def test_verify_expects_no_cache_hits_without_generated_text(serve: Serve, name: str) -> None:
    mock = Server(name)
    ranks = [RankToVerify(f"rank/serve/{at}", "serve", await mock.start(serve), True) for at in range(2)]
    report = await verify_ranks(ranks, await mock.start(serve))
    assert (report.passed, report.router) == (True, "ok")
    assert mock.paths.count(BY_NAME[name].path) == 3
