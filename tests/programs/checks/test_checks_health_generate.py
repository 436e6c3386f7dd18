"""vLLM's own test of its engines."""

from __future__ import annotations

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.conftest import RANK, Serve, create_context
from yrnode.model.spec import CheckSpec
from yrnode.programs.health_checks import create_check


@pytest.mark.parametrize(
    ("status", "body", "expected", "text"),
    [
        (200, None, "ok", "200"),
        (404, {}, "ok", ""),
        (503, {"reason": "probe_timeout", "engine_ranks": [2, 5]}, "fail", "2, 5"),
        (503, {"reason": "engine_dead"}, "fail", "engine_dead"),
        (503, {"reason": "sleeping", "engine_ranks": [0]}, "unknown", "sleeping"),
        (503, {"reason": "probe_failed", "error": "RuntimeError('507011')"}, "fail", "probe_failed"),
        (503, {"reason": "probe_failed", "error": "NPUWorker does not implement probe_forward"}, "ok", "not used"),
        (503, [], "unknown", "503"),
        (401, {}, "unknown", "401"),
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
