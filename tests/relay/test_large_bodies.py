"""A large body is served, or refused for its number of values. `make bench ONLY=pauses` measures the times."""

import asyncio
import hashlib
import json
import os
import signal
import socket
from functools import partial

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from bench.agent_bodies import build_body
from tests.relay.test_busy_relay import answer_never
from tests.relay.test_json_body import generate_bodies
from tests.support.relay import create_settings, relay_before
from tests.support.waiting import scale, until
from yrnode.injected.middleware import marks
from yrnode.relay import body_analysis, child_process, json_body
from yrnode.relay.access import Access
from yrnode.relay.body_analysis import ALWAYS_LIGHT_BYTES, MAX_LIGHT_BYTES, BodyAnalyzer, analyze_body
from yrnode.relay.child_process import run_in_child
from yrnode.relay.errors import RelayError
from yrnode.relay.json_body import MAX_LIGHT_VALUES, MAX_UNCOUNTED_BYTES, MAX_VALUES, parse_body
from yrnode.relay.protocol.client_key import ClientKey

CHAT = "/v1/chat/completions"
REQUEST = make_mocked_request("POST", CHAT)
JSON = {"Content-Type": "application/json"}


def build_chat(content):
    return {"messages": [{"role": "user", "content": content}]}


def build_conversation():
    fields = json.loads(build_body(6_700_000))
    assert len(fields["messages"]) >= 5000
    return fields | {"stream": False}


def build_images():
    return build_chat([{"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 3_000_000}}] * 10)


SERVED = {
    "5,000 messages": build_conversation,
    "30 MB of images": build_images,
    "a million token IDs": lambda: {"prompt": [151_643] * 1_000_000},
    "JSON within a string": lambda: build_chat('{"a":["\\\\"]},' * MAX_VALUES),
    "its own vllm_xargs": lambda: {marks.ARGUMENTS: {"a": 1}, "prompt": "文" * MAX_LIGHT_BYTES},
}


def hash_fields(fields):
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


@pytest.mark.parametrize("name", SERVED)
async def test_a_large_request_reaches_the_rank_unchanged(name):
    async def rank(request):
        received = await request.json()
        arguments = received.pop(marks.ARGUMENTS)
        assert marks.TICKET in arguments
        return web.json_response({"hash": hash_fields(received), "a": arguments.get("a")})

    fields = SERVED[name]()
    async with relay_before(rank) as relay, relay.http.post(relay.url + CHAT, json=fields) as response:
        own = fields.pop(marks.ARGUMENTS, {})
        assert await response.json() == {"hash": hash_fields(fields), "a": own.get("a")}


async def test_too_many_values_get_413_in_the_format_of_the_api():
    body = b'{"messages":[%s0]}' % (b"0," * MAX_VALUES)
    async with relay_before(answer_never) as relay:
        async with relay.http.post(relay.url + "/v1/messages", data=body, headers=JSON) as response:
            error = (await response.json())["error"]
        assert (response.status, error["code"], error["type"]) == (413, "too_many_values", "request_too_large")
        [report] = await relay.publish()
        assert (report["refusals"]["too_many_values"], report["buffered_bytes"]) == (1, 0)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32-be"])
@pytest.mark.parametrize("text", ["", ",:[{" * 9, '"', '\\",', "\\", '\\\\"[', "\u2200\u5c00"])
def test_only_values_outside_of_strings_count(monkeypatch, text, encoding):
    def encode(count):
        return json.dumps({text: [text] * count}, ensure_ascii=False).encode(encoding)

    monkeypatch.setattr(json_body, "MAX_VALUES", 10)
    assert parse_body(encode(8)) == {text: [text] * 8}
    with pytest.raises(RelayError, match="more than 10 JSON values"):
        parse_body(encode(9))


def test_a_form_has_no_values(monkeypatch):
    monkeypatch.setattr(json_body, "MAX_VALUES", 10)
    with pytest.raises(json.JSONDecodeError):
        parse_body(b"--boundary\r\n" + b"," * 100)


@pytest.mark.parametrize(
    ("body", "is_in_child"),
    [
        pytest.param(build_body(200_000), False, id="an agent, 200 kB"),
        pytest.param(build_body(2_000_000), False, id="an agent, 2 MB"),
        pytest.param(b"{}" + b" " * MAX_LIGHT_BYTES, True, id="many bytes"),
        pytest.param(b'{"a":[%s0]}' % (b"0.1," * MAX_LIGHT_VALUES), False, id="many values that are not read"),
        pytest.param(b'{"a":[%s0]}' % (b"0," * MAX_UNCOUNTED_BYTES), True, id="many values in many bytes"),
        pytest.param(b'{"prompt":[[%s0]]}' % (b"0.1," * MAX_LIGHT_VALUES), True, id="many values in an item"),
        pytest.param(b'{"messages":[%s0]}' % (b"{}," * MAX_LIGHT_VALUES), True, id="many items that are read"),
        pytest.param(b'{"prompt":[1e999]}' + b" " * ALWAYS_LIGHT_BYTES, True, id="the slow parser for an item"),
        pytest.param(rb'{"a":"\ud800","vllm_xargs":{}}', False, id="slow, but small"),
        pytest.param(rb'{"a":"\ud800"}' + b" " * ALWAYS_LIGHT_BYTES, True, id="the slow parser"),
        pytest.param(b'{"a":1,"vllm_xargs":{}}' + b" " * ALWAYS_LIGHT_BYTES, True, id="the slow encoder"),
    ],
)
async def test_only_a_light_body_is_analyzed_in_the_event_loop(monkeypatch, body, is_in_child):
    monkeypatch.setattr(body_analysis, "BodyAnalysis", lambda **_: os.getpid())
    pid = await BodyAnalyzer(create_settings("", "")).analyze(REQUEST, body, Access())
    assert (pid != os.getpid()) is is_in_child


async def test_a_child_has_the_same_result_as_the_event_loop():
    def describe_results():
        results = []
        for body in generate_bodies(seed=3, count=200):
            try:
                results.append(analyze_body(REQUEST, body, access, sends_tickets=True))
            except RelayError as e:
                results.append(e.code)
        return results

    access = Access(key=ClientKey(cache_id="team"))
    assert await run_in_child(describe_results) == describe_results()


async def test_a_killed_child_refuses_only_its_request(monkeypatch):
    def analyze(_, body, *__, **___):
        return "served" if body.strip() else os.kill(os.getpid(), signal.SIGKILL)

    monkeypatch.setattr(body_analysis, "analyze_body", analyze)
    analyzer = BodyAnalyzer(create_settings("", ""))
    with pytest.raises(RelayError) as raised:
        await analyzer.analyze(REQUEST, b" " * 2 * MAX_LIGHT_BYTES, Access())
    assert raised.value.status == 503
    assert await analyzer.analyze(REQUEST, b"a" * 2 * MAX_LIGHT_BYTES, Access()) == "served"


def hang(pid_file):
    pid_file.with_suffix(".new").write_text(str(os.getpid()))
    pid_file.with_suffix(".new").rename(pid_file)
    signal.pause()


async def test_a_child_keeps_no_connection_open_and_ends_with_its_request(tmp_path):
    pid_file = tmp_path / "pid"
    ours, theirs = socket.socketpair()
    with ours, theirs:
        task = asyncio.create_task(run_in_child(partial(hang, pid_file)))
        try:
            await until(pid_file.exists)
            ours.close()
            theirs.settimeout(scale(10))
            assert theirs.recv(1) == b""
        finally:
            task.cancel()
    await until(lambda: not psutil.pid_exists(int(pid_file.read_text())))


async def test_a_child_that_hangs_is_ended(monkeypatch):
    monkeypatch.setattr(child_process, "TIMEOUT_S", 1)
    with pytest.raises(ChildProcessError):
        await asyncio.wait_for(run_in_child(signal.pause), scale(30))
