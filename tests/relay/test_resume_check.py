"""The check `rank.resume` turns off an API only if it has seen that API fail."""

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.marked_streams import answer_request
from tests.support.streams import MESSAGES, RESPONSES, TEXT
from yrnode.injected.middleware import marks, switch
from yrnode.programs.vllm.checks.rank_check import RankContext
from yrnode.programs.vllm.checks.resume import ATTEMPTS, ResumeCheck
from yrnode.programs.vllm.spec.resumption import DIED


class CheckWithoutNode(ResumeCheck):
    spec = SimpleNamespace(timeout_s=120.0, period_s=0.0)
    lane = SimpleNamespace(run=asyncio.to_thread)

    def __init__(self, http, url, directory):
        self.context = SimpleNamespace(http=http, redact=str)
        self.shared = RankContext()
        server = {"url": url, "model": "tiny", "key": "", "is_prefill": False, "is_encoder": False}
        self.params = {**server, "group": "blue", "working_dir": directory}


@pytest.mark.parametrize("path", [MESSAGES, RESPONSES])
@pytest.mark.parametrize(("fault", "is_off"), [("", False), ("no route", False), ("no marks", True), ("other", True)])
async def test_a_failed_api_is_turned_off_alone(tmp_path, monkeypatch, path, fault, is_off):
    async def rank(request):
        body = await request.json()
        own_fault = fault if request.path == path else ""
        if own_fault == "no route":
            return web.Response(status=404)
        words = "ABCDEF" if own_fault == "other" and marks.GUARD in body[marks.ARGUMENTS] else "abcdef"
        if own_fault == "no marks":
            del body[marks.ARGUMENTS]
        return web.Response(body=answer_request(request.path, body, words))

    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    async with RawTestServer(rank) as server, aiohttp.ClientSession() as http:
        check = CheckWithoutNode(http, f"http://127.0.0.1:{server.port}", tmp_path)
        result = await check.probe(SimpleNamespace(component="rank/blue/0", instance="1", is_ready=False))
    assert result.detail == "an interrupted test stream was resumed" + f"; streams of {path} do not continue" * is_off
    assert [file.name for file in tmp_path.iterdir()] == [switch.name_off_file(marks.find_api(path))] * is_off


@pytest.mark.parametrize("path", [TEXT, MESSAGES, RESPONSES])
@pytest.mark.parametrize("mark", [marks.FAIL, marks.INTERRUPT + b" expired"])
@pytest.mark.parametrize("is_replay", [False, True])
async def test_a_failed_transfer_turns_nothing_off(tmp_path, monkeypatch, path, mark, is_replay):
    async def rank(request):
        body = await request.json()
        if request.path == path and (marks.GUARD in body[marks.ARGUMENTS]) == is_replay:
            return web.Response(body=marks.format_mark(marks.BEGIN, b"blue") + marks.format_mark(mark))
        return web.Response(body=answer_request(request.path, body, "abcdef"))

    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    async with RawTestServer(rank) as server, aiohttp.ClientSession() as http:
        check = CheckWithoutNode(http, f"http://127.0.0.1:{server.port}", tmp_path)
        for _ in range(ATTEMPTS):
            await check.probe(SimpleNamespace(component="rank/blue/0", instance="1", is_ready=False))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("joined", "detail"), [(16, "test stream was resumed"), (1000, "has a single event")])
async def test_a_stream_whose_steps_are_joined_is_repeated_with_more_tokens(tmp_path, monkeypatch, joined, detail):
    async def rank(request):
        body = await request.json()
        if request.path == TEXT and body["max_tokens"] <= joined:
            return web.Response(body=marks.format_mark(marks.BEGIN, b"blue") + marks.format_mark(marks.END))
        return web.Response(body=answer_request(request.path, body, "abcdef"))

    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    async with RawTestServer(rank) as server, aiohttp.ClientSession() as http:
        check = CheckWithoutNode(http, f"http://127.0.0.1:{server.port}", tmp_path)
        result = await check.probe(SimpleNamespace(component="rank/blue/0", instance="1", is_ready=False))
    assert result.detail.endswith(detail)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("status", [400, 500])
async def test_an_error_has_the_words_of_the_rank(tmp_path, status):
    async def rank(_):
        return web.json_response({"error": {"message": "no streams"}}, status=status)

    async with RawTestServer(rank) as server, aiohttp.ClientSession() as http:
        check = CheckWithoutNode(http, f"http://127.0.0.1:{server.port}", tmp_path)
        result = await check.probe(SimpleNamespace(component="rank/blue/0", instance="1", is_ready=False))
    assert result.shown_status == "unknown"
    assert result.detail.endswith(f"(HTTP {status}: no streams)")


@pytest.mark.parametrize(
    ("reason", "params"),
    [
        (DIED, {"is_decode": True}),
        ("a failed test", {"is_decode": True}),
        (DIED, {"is_decode": True, "hands_off": True}),
        (DIED, {}),
    ],
)
async def test_a_rank_without_resumption_names_the_reason(tmp_path, reason, params):
    """Decode gives no wrong response then, because its engine fails a preempted request."""
    (tmp_path / switch.OFF_FILE).write_text(reason)
    check = CheckWithoutNode(None, "", tmp_path)
    check.params |= params
    result = await check.probe(SimpleNamespace(is_ready=True))
    assert result.detail == f"it serves without resumption: {reason}"
