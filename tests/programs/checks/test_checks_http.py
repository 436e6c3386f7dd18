"""A GET must return 200, and a completion must contain a generated token."""

from __future__ import annotations

import asyncio
import ssl
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.conftest import COMPLETION, RANK, SUBJECT, Serve, create_context
from tests.support.etcd import free_port
from yrnode.config import layout
from yrnode.config.load import load_cluster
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
from yrnode.programs.vllm.client.connector import ServerConnector
from yrnode.store.http_responses import open_session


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


async def test_a_failure_has_the_words_of_the_server(http: aiohttp.ClientSession, serve: Serve) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(status=503, text="the database\nis locked")

    url = await serve(web.get("/health", respond)) + "/health"
    assert (await get(http, url)).detail == f"{url}: HTTP 503 (the database is locked)"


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


# vLLM's own test of its engines.


@pytest.mark.parametrize(
    ("status", "body", "expected", "text"),
    [
        (200, None, "ok", "200"),
        (404, {}, "ok", ""),
        (503, {"reason": "probe_timeout", "engine_ranks": [2, 5]}, "fail", "2, 5"),
        (503, {"reason": "engine_dead"}, "fail", "engine_dead"),
        (503, {"reason": "sleeping", "engine_ranks": [0]}, "unknown", "sleeping"),
        (
            503,
            {"reason": "probe_failed", "error": "RuntimeError('507011')"},
            "fail",
            "probe_failed (RuntimeError('507011'))",
        ),
        (
            503,
            {"reason": "probe_failed", "error": "NPUWorker does not implement probe_forward"},
            "ok",
            "not tested, because",
        ),
        (503, [], "unknown", "503"),
        (401, {}, "unknown", "401"),
        (500, {"error": {"message": "no engine"}}, "unknown", "HTTP 500: no engine"),
        (502, "bad gateway", "unknown", "HTTP 502: bad gateway"),
    ],
)
async def test_answers(
    http: aiohttp.ClientSession, serve: Serve, status: int, body: object, expected: str, text: str
) -> None:
    timeouts = []

    async def answer(request: web.Request) -> web.Response:
        timeouts.append(float(request.query["timeout_s"]))
        return web.json_response(body, status=status)

    params = {"url": await serve(web.get("/health_generate", answer))}
    check = create_check(
        "rank", CheckSpec("generate", period_s=30.0, timeout_s=25.0, params=params), create_context(http)
    )
    for _ in range(2):
        result = await check.probe(RANK)
        assert (result.status.value, text in result.detail) == (expected, True)
    assert timeouts == [20.0] * (1 if status == 404 else 2)


# A URL of a rank leads to the Unix socket of its `uds` flag.


@pytest.fixture
def directory() -> Iterator[Path]:
    """A socket needs a short path."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


async def check_health(directory: Path, args: str) -> CheckResult:
    file = directory / "cluster.yaml"
    group = f"{{ranks: {{n0: 1}}, model: m, args: {{root-path: /v, {args}}}}}"
    file.write_text(f"cluster: c\nnodes: {{n0: {{address: 127.0.0.1}}}}\ngroups: {{serve: {group}}}\n", "utf-8")
    (backend,) = layout.list_group_backends(load_cluster(file), "serve")
    spec = CheckSpec("health", period_s=1.0, timeout_s=5.0, params={"url": f"{backend.url}/health"})
    async with open_session(ServerConnector()) as http:
        return await HttpCheck(spec, create_context(http)).probe(RANK)


@pytest.mark.parametrize(("name", "has_tls"), [("api.sock", False), ("My API:%41@模型#?", False), ("api.sock", True)])
async def test_the_server_is_reached(serve, directory: Path, name: str, has_tls: bool) -> None:
    async def health(_: web.Request) -> web.Response:
        return web.Response()

    tls, args = None, f"uds: '{directory / name}'"
    if has_tls:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=x"]
        files = ["-keyout", directory / "key", "-out", directory / "cert"]
        subprocess.run(["openssl", "req", "-x509", *key, *files], check=True, capture_output=True)
        tls, args = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), f"{args}, ssl-certfile: {directory}/cert"
        tls.load_cert_chain(directory / "cert", directory / "key")
    await serve(web.get("/v/health", health), ssl_context=tls, path=directory / name)
    assert (await check_health(directory, args)).status is CheckStatus.OK


async def test_a_missing_socket_is_a_failure(directory: Path) -> None:
    result = await check_health(directory, f"uds: {directory}/api.sock")
    assert result.status is CheckStatus.FAIL
    assert result.detail.endswith("api.sock/v/health: No such file or directory")
