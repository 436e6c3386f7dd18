"""A GET must return 200, and a completion must contain a generated token."""

from __future__ import annotations

import asyncio
import ssl
import subprocess
from collections import defaultdict
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.conftest import COMPLETION, SUBJECT, Serve, create_context
from tests.support.etcd import free_port
from yrnode.model.check_result import CheckResult, CheckStatus
from yrnode.model.spec import CheckSpec
from yrnode.programs.base.checks.http import HttpCheck, classify_request_error, describe_request_error
from yrnode.programs.health_checks import create_check, list_checks
from yrnode.programs.vllm.client.completion import (
    MIN_ONE_TOKEN,
    ModelServer,
    create_short_prompt,
    evaluate_completion,
    probe_server,
)


async def get(http: aiohttp.ClientSession, url: str) -> CheckResult:
    check = HttpCheck(CheckSpec("health", period_s=1.0, timeout_s=1.0, params={"url": url}), create_context(http))
    return await check.probe(SUBJECT)


async def complete(http: aiohttp.ClientSession, url: str, key: str = "") -> CheckResult:
    return await probe_server(http, ModelServer(url, "demo", key), create_short_prompt(**MIN_ONE_TOKEN))


@pytest.mark.parametrize(
    ("status", "expected"),
    [(200, "ok"), (204, "fail"), (302, "fail"), (404, "fail"), (500, "fail"), (503, "fail")],
)
async def test_only_status_200_passes(http: aiohttp.ClientSession, serve: Serve, status: int, expected: str) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(status=status, headers={"Location": "/other"})

    async def respond_ok(request: web.Request) -> web.Response:
        return web.Response()

    url = await serve(web.get("/health", respond), web.get("/other", respond_ok)) + "/health"
    result = await get(http, url)
    assert result.status.value == expected
    assert url in result.detail
    assert str(status) in result.detail


async def test_a_closed_port_fails(http: aiohttp.ClientSession) -> None:
    url = f"http://127.0.0.1:{free_port()}"
    for result in (await get(http, f"{url}/health"), await complete(http, url)):
        assert (result.status, "Connection refused" in result.detail) == (CheckStatus.FAIL, True)


async def test_a_closed_connection_fails(http: aiohttp.ClientSession, serve: Serve) -> None:
    async def abort(request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    result = await get(http, await serve(web.get("/", abort)))
    assert result.status is CheckStatus.FAIL
    assert len(result.detail) < 200


async def test_an_unknown_host_fails(http: aiohttp.ClientSession) -> None:
    result = await get(http, "http://no-such-host.invalid/health")
    assert result.status is CheckStatus.FAIL
    assert "Unknown error" not in result.detail


@pytest.fixture(scope="session")
def self_signed(tmp_path_factory: pytest.TempPathFactory) -> ssl.SSLContext:
    directory = tmp_path_factory.mktemp("tls")
    key, cert = directory / "key.pem", directory / "cert.pem"
    args = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=rank", "-days", "1"]
    argv = ["openssl", "req", "-x509", *args, "-keyout", str(key), "-out", str(cert)]
    subprocess.run(argv, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    return context


async def test_a_rank_may_have_a_self_signed_certificate(
    http: aiohttp.ClientSession, serve: Serve, self_signed: ssl.SSLContext
) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.json_response(COMPLETION)

    url = await serve(web.get("/health", respond), web.post("/v1/completions", respond), ssl_context=self_signed)
    assert (await get(http, f"{url}/health")).status is CheckStatus.OK
    assert (await complete(http, url)).status is CheckStatus.OK


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, COMPLETION, "ok"),
        (200, {**COMPLETION, "choices": [{"text": "x", "finish_reason": "stop"}]}, "ok"),
        (200, {**COMPLETION, "choices": [{"finish_reason": None}]}, "fail"),
        (200, {**COMPLETION, "choices": [{"finish_reason": "abort"}]}, "fail"),
        (200, {**COMPLETION, "choices": []}, "fail"),
        (200, {**COMPLETION, "usage": {"completion_tokens": 0}}, "fail"),
        (200, {**COMPLETION, "usage": None}, "fail"),
        (200, {**COMPLETION, "usage": {}}, "fail"),
        (200, "", "fail"),
        (200, "text", "fail"),
        (200, [], "fail"),
        (200, None, "fail"),
        # The server rejects the request, which says nothing about its engine.
        (401, {"error": "Unauthorized"}, "unknown"),
        (403, "", "unknown"),
        (400, {"error": {"message": "too long"}}, "unknown"),
        (404, {"error": {"message": "The model `x` does not exist."}}, "unknown"),
        (405, "", "unknown"),
        (422, {}, "unknown"),
        (501, {"detail": "not supported"}, "unknown"),
        (500, {"error": {"message": "EngineCore encountered an issue."}}, "fail"),
        (502, "<html>", "fail"),
        (503, "", "fail"),
    ],
)
def test_a_completion_passes_only_with_a_generated_token(status: int, body: Any, expected: str) -> None:
    result = evaluate_completion(status, body)
    assert result.status.value == expected
    assert "\n" not in result.detail


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"error": {"message": "EngineCore  encountered\nan issue."}}, "HTTP 500: EngineCore encountered an issue."),
        ({"error": "plain"}, "HTTP 500: plain"),
        ({"object": "error", "message": "old style"}, "HTTP 500: old style"),
        ("x " * 1000, "HTTP 500: " + "x " * 79 + "…"),
    ],
)
def test_the_detail_contains_the_servers_message(body: Any, message: str) -> None:
    assert evaluate_completion(500, body).detail.endswith(message)


async def test_each_completion_has_a_new_prompt_and_the_api_key(http: aiohttp.ClientSession, serve: Serve) -> None:
    requests: list[tuple[str | None, dict[str, Any]]] = []

    async def respond(request: web.Request) -> web.Response:
        requests.append((request.headers.get("Authorization"), await request.json()))
        return web.json_response(COMPLETION)

    url = await serve(web.post("/prefix/v1/completions", respond))
    for key in ("", "secret"):
        assert (await complete(http, f"{url}/prefix", key)).status is CheckStatus.OK
    (no_key, first), (key, second) = requests
    assert (no_key, key) == (None, "Bearer secret")
    assert (first["model"], first["max_tokens"]) == ("demo", 1)
    assert "stream" not in first
    assert first["prompt"] != second["prompt"], "a cache may answer a known prompt"


async def test_an_answer_that_is_not_json_fails(http: aiohttp.ClientSession, serve: Serve) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(text="<html>proxy</html>", content_type="text/html")

    result = await complete(http, await serve(web.post("/v1/completions", respond)))
    assert (result.status, "<html>proxy" in result.detail) == (CheckStatus.FAIL, True)


def test_request_errors_are_short() -> None:
    assert describe_request_error(aiohttp.ServerDisconnectedError()) == "Server disconnected"
    assert describe_request_error(aiohttp.ClientError()) == "ClientError"
    assert len(describe_request_error(aiohttp.ClientPayloadError("x" * 1000))) <= 200
    assert describe_request_error(ConnectionResetError(104, "Connection reset by peer")) == "Connection reset by peer"
    assert "TimeoutError" not in describe_request_error(asyncio.TimeoutError())


async def test_every_check_can_be_created() -> None:
    for key in list_checks():
        kind, name = key.split(".")
        check = create_check(
            kind, CheckSpec(name, period_s=1.0, timeout_s=1.0, params=defaultdict(str)), create_context()
        )
        await check.close()
    with pytest.raises(KeyError):
        create_check("rank", CheckSpec("no-such", period_s=1.0, timeout_s=1.0), create_context())


def test_an_invalid_certificate_is_unknown_and_refers_to_yrnode_check() -> None:
    """Its errno is 1, which is also EPERM."""
    error = ConnectionError("no answer")
    error.__cause__ = ssl.SSLCertVerificationError(1, "certificate has expired")
    result = classify_request_error(error, "write")
    assert result.status is CheckStatus.UNKNOWN
    assert "yrnode check" in result.detail
