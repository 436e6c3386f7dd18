"""Chat, messages and responses through the relay: their bodies, their errors, and the packages that read them."""

import asyncio
import json

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from tests.support.marked_streams import answer_request
from tests.support.relay import build_client_arguments, relay_before
from tests.support.sdk_clients import open_sdks
from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT
from yrnode.injected.middleware import marks, switch
from yrnode.relay.client import RelayClient
from yrnode.relay.demand import Demand
from yrnode.relay.errors import RelayError, format_error_event
from yrnode.relay.routes import RouteTable
from yrnode.relay.stages import require_both_stages

COUNT = f"{MESSAGES}/count_tokens"
_CHAT = {"model": "tiny", "max_tokens": 40, "messages": [{"role": "user", "content": "1 2 3"}]}
BODIES = {CHAT: _CHAT, MESSAGES: _CHAT, RESPONSES: {"model": "tiny", "max_output_tokens": 40, "input": "1 2 3"}}


def create_client(path, body, content_type="application/json"):
    request = make_mocked_request("POST", path, {"Content-Type": content_type})
    return RelayClient(*build_client_arguments(request, body))


@pytest.mark.parametrize("path", [CHAT, MESSAGES, COUNT, RESPONSES, "/v1/embeddings"])
def test_broken_json_is_refused_in_the_form_of_its_api(path):
    for body in (b"", b'{"secret": ', b"[1]", b"null", b'{"a": "\xff"}', b"[" * 100_000, b'{"a": 1}x'):
        with pytest.raises(RelayError, match=r"^the request body is not (valid|a) JSON") as raised:
            create_client(path, body)
        response = raised.value.create_response(path)
        answer = json.loads(response.body)
        expected = ("error", "invalid_request_error") if path in (MESSAGES, COUNT) else (None, "relay_error")
        assert (response.status, answer.get("type"), answer["error"]["type"]) == (400, *expected)
        assert b"secret" not in response.body


@pytest.mark.parametrize(
    "body",
    [
        b'{"stream": null, "tools": [{"function": {"name": "a"}}], "new": {"x": [1e-7, 12345678901234567890123]}}',
        b' {"text": "\\ud83d", "vllm_xargs": {"own": 1}}\n',
        b'{"vllm_xargs": null, "a": 1}',
        '{"text": "文"}'.encode("utf-16-be"),
        '{"text": "文"}'.encode("utf-8-sig"),
    ],
)
def test_a_body_for_a_router_only_gains_its_ticket_and_the_request_for_its_tokens(body):
    fields = json.loads(body)
    fields[marks.ARGUMENTS] = (fields.get(marks.ARGUMENTS) or {}) | {marks.USAGE_FIELD: 1} | marks.create_ticket()
    assert [json.loads(bytes(create_client(path, body).build_body())) for path in BODIES] == [fields] * 3


def test_an_upload_needs_no_json():
    assert (
        bytes(create_client("/v1/audio/transcriptions", b"--\xff", "multipart/form-data").build_body()) == b"--\xff"
    )


@pytest.mark.parametrize(
    ("path", "body", "waits"),
    [(COUNT, b"{}", True), (RESPONSES, b'{"store": true}', True), (RESPONSES, b'{"background": true}', False)],
)
def test_what_waits_for_a_rank(path, body, waits):
    assert create_client(path, body).may_repeat == waits


def test_an_error_event_has_the_form_of_its_api():
    events = {path: format_error_event(path, web.Response(status=503, body=b"full"), 7) for path in BODIES}
    fields = {"message": "full", "code": "503", "param": None}
    assert [event.partition(b"data: ")[0] for event in events.values()] == [b"", b"event: error\n", b"event: error\n"]
    assert [json.loads(event.partition(b"data: ")[2]) for event in events.values()] == [
        {"error": {"message": "full", "code": 503}},
        {"type": "error", "error": {"type": "overloaded_error", "message": "full", "code": 503}},
        {"type": "error", "sequence_number": 7, **fields, "error": {"type": "relay_error", **fields}},
    ]


@pytest.mark.parametrize(
    ("kind", "path", "model", "advice"),
    [
        ("vllm-router", CHAT, "big", ""),
        ("vllm-router", TEXT, "big", ""),
        ("vllm-router", COUNT, "big", ""),
        ("vllm-router", "/tokenize", "", ""),
        ("vllm-router", "/workers", "", ""),
        ("vllm-router", CHAT, "", "set model to big"),
        ("vllm-router", TEXT, "alias", "set model to big"),
        ("vllm-router", MESSAGES, "big", f"use {CHAT}"),
        ("vllm-router", RESPONSES, "big", f"use {CHAT}"),
        ("vllm-router", "/invocations", "big", f"use {CHAT}"),
        ("vllm-router", "/inference/v1/generate", "big", f"use {CHAT}"),
        ("vllm-router", f"{CHAT}/batch", "big", f"use {CHAT}"),
        ("vllm-router", "/v1/chat/%63ompletions", "big", f"use {CHAT}"),
        ("vllm-router", "/v1/x/../messages", "big", f"use {CHAT}"),
        ("ascend-proxy", CHAT, "", ""),
        ("command", MESSAGES, "big", ""),
    ],
)
def test_what_could_skip_prefill_is_refused(kind, path, model, advice):
    table = RouteTable(models={"decode": ["big", "alias"]}, router_kind=kind, has_stages=True)
    found = ""
    try:
        require_both_stages(table, Demand("POST", path, model), ["decode"])
    except RelayError as e:
        found = str(e).partition("; ")[2].partition(" or ")[0]
    assert found == advice


async def test_a_proxy_is_refused_only_the_routes_that_it_lacks():
    async def proxy(request):
        return web.json_response({}, status=200 if request.path == MESSAGES else 404)

    async with relay_before(proxy) as relay:
        await relay.publish(router_kind="ascend-proxy", has_stages=True, models={"decode": ["tiny"]})
        answers = {path: await relay.http.post(relay.url + path, json=body) for path, body in BODIES.items()}
        assert {path: answer.status for path, answer in answers.items()} == {CHAT: 404, MESSAGES: 200, RESPONSES: 400}
        assert (await answers[RESPONSES].json())["error"]["code"] == "needs_both_stages"


async def test_the_packages_read_a_resumed_stream_and_raise_the_error_of_a_lost_one(monkeypatch):
    import anthropic
    import openai

    async def router(request):
        body = await request.json()
        is_replay = marks.GUARD in body[marks.ARGUMENTS]
        monkeypatch.setattr(switch, "read_identity", lambda: ("blue", body["weights"] if is_replay else 1))
        stream = answer_request(
            request.path, body, "abcdefghijkl", 10 if "weights" in body and not is_replay else None
        )
        return web.Response(body=stream, content_type="text/event-stream")

    async with relay_before(router) as relay, open_sdks(relay.url) as read:
        for path, body in BODIES.items():
            assert await read(path, {**body, "weights": 1}) == await read(path, body)
            with pytest.raises((openai.APIError, anthropic.APIError), match="the model's weights have changed"):
                await read(path, {**body, "weights": 2})


async def test_comments_go_on_while_a_stream_is_idle():
    async def router(request):
        await asyncio.Event().wait()

    async with relay_before(router, hold_headers=0.1) as relay:
        for path in (MESSAGES, RESPONSES):
            async with relay.http.post(relay.url + path, json={"stream": True}) as answer:
                assert [await answer.content.readuntil(b"\n\n") for _ in range(2)] == [b": waiting\n\n"] * 2
