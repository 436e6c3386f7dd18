"""The relay alone, in front of a scripted router."""

import asyncio
import contextlib
import json
from collections import Counter

import pytest
from aiohttp import web

from tests.support.relay import relay_before
from tests.support.waiting import until
from yrnode.injected.middleware import marks
from yrnode.model.traffic import RelayCounts
from yrnode.relay import diagnosis

DONE = b"data: [DONE]\n\n"
SERVING = {"groups": ["blue"], "is_complete": True}
DEAD = b'data: {"error": {"message": "EngineCore encountered an issue", "code": 500}}\n\n'


def format_event(text):
    return b'data: {"choices": [{"text": "%s"}]}\n\n' % text.encode()


async def count_up(request, until_token=20, group=b"blue"):
    """A rank that writes the digits of 0 to 19, and may break off before."""
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    earlier = json.loads((await request.json())[marks.ARGUMENTS][marks.TICKET])[1:]
    await response.prepare(request)
    await response.write(marks.format_mark(marks.BEGIN, group))
    for token in range(len(earlier), until_token):
        await response.write(format_event(str(token)) + marks.format_mark(b"[%d]" % token))
    await response.write(marks.format_mark(marks.END) + DONE if until_token == 20 else format_event("unmarked"))
    return response


WHOLE = {"text": "".join(map(str, range(20))), "last": "data: [DONE]\n"}


def remove(cause, key="1", group="blue"):
    return {"departures": {key: {"group": group, "cause": cause, "incident": f"blue/{key}"}}}


async def test_what_is_no_inference_passes_once_and_unchanged():
    seen = []

    async def router(request):
        seen.append((request.raw_path, request.headers["X-Own"], await request.read()))
        return web.Response(status=500, body=b"\xff", headers={"X-Answer": "1", "Set-Cookie": "a=b"})

    paths = ["/v1/load_lora_adapter?a=%2F", "/v1/completions?probe=yrnode", "/v1/responses", "//other/x"]
    async with relay_before(router) as relay:
        for path in paths:
            async with relay.http.post(
                relay.url + path, data=b'{"background":  true}', headers={"X-Own": "2"}
            ) as answer:
                assert (answer.status, answer.headers["X-Answer"], await answer.read()) == (500, "1", b"\xff")
        assert seen == [(path.replace("%2F", "/"), "2", b'{"background":  true}') for path in paths]
        assert await relay.read_counts() == RelayCounts()


async def test_a_request_is_sent_again_until_it_has_an_answer_or_an_error_of_its_own():
    statuses = [503, 500, 200, 400]

    async def router(request):
        status = statuses.pop(0)
        return web.Response(status=status, text="" if status == 200 else "too long")

    async with relay_before(router) as relay:
        async with relay.http.post(f"{relay.url}/v1/embeddings", json={"input": "a"}) as answer:
            assert (answer.status, await answer.text()) == (400, "too long")
        assert await relay.read_counts() == RelayCounts(answered=1, delayed=1)


@pytest.mark.parametrize(("finds_fault", "sent", "status"), [(False, 2, 500), (True, 3, 200)])
async def test_a_ranks_error_is_repeated_once_unless_the_daemon_finds_a_fault(finds_fault, sent, status):
    requests = []

    async def router(request):
        requests.append(request)
        if len(requests) > 2:
            return await count_up(request)
        return web.json_response({"error": {"message": "cannot fetch the image", "code": 500}}, status=500)

    async with relay_before(router, hold_headers=60) as relay:
        await relay.publish(**SERVING)
        answer = relay.stream()
        seconds_after_retry = 0
        for _ in range(60):
            if answer.done():
                break
            # The daemon needs longer for a rank that gives errors than for one that has died.
            await relay.publish(is_complete=not (finds_fault and seconds_after_retry > diagnosis.SLOW_REMOVAL_S))
            await asyncio.wait([answer], timeout=1)
            seconds_after_retry += len(requests) > 1
        assert (len(requests), answer.result().status) == (sent, status)


async def test_a_stream_continues_after_its_last_mark():
    ends = [0, 3, 15, 20]

    async def router(request):
        assert (await request.json())[marks.ARGUMENTS]["own"] == 1
        return await count_up(request, ends.pop(0))

    async with relay_before(router, hold_headers=60) as relay:
        answer = await relay.stream(vllm_xargs={"own": 1})
        assert (answer.parts, answer.error, answer.comments) == (WHOLE, None, set())
        assert (await relay.stream(vllm_xargs={marks.TICKET: "[1]"})).error["code"] == "reserved_argument"


@pytest.mark.parametrize(("end", "code"), [(DONE, None), (b"", "stream_lost"), (DEAD + DONE, "stream_lost")])
async def test_a_stream_without_marks_is_not_resumed(end, code):
    bodies = [DEAD + DONE, format_event("a") + end]

    async def router(request):
        return web.Response(body=bodies.pop(0))

    async with relay_before(router) as relay:
        answer = await relay.stream()
        assert (answer.parts["text"], (answer.error or {}).get("code")) == ("a", code)
        assert ("EngineCore encountered" in str(answer.error)) == (DEAD in end)


async def test_only_the_streams_of_a_silent_group_move():
    attempts = Counter()
    silent = []

    async def router(request):
        group = (await request.json())["user"]
        attempts[group] += 1
        if attempts[group] > 1:
            return await count_up(request)
        if group:
            await count_up(request, 10, group.encode())
        silent.append(group)
        try:
            await asyncio.Event().wait()
        finally:
            silent.remove(group)

    async with relay_before(router) as relay:
        await relay.publish(**SERVING)
        events = []
        unknown, blue, green = (relay.stream(events.append, user=group) for group in ("", "blue", "green"))
        await until(lambda: len(silent) == 3 and len(events) == 20)
        await relay.publish(**remove("lost"))
        assert [(await unknown).parts, (await blue).parts, attempts["green"]] == [WHOLE, WHOLE, 1]
        await relay.publish(**remove("other", "2", "green"))
        assert (await green).parts == WHOLE
        abandoned = relay.stream(user="red")
        await until(lambda: silent == ["red"])
        abandoned.cancel()
        await until(lambda: not silent)


@pytest.mark.parametrize(
    ("cause", "token", "crashes", "code"),
    [("raised", 0, 2, "deadly_request"), ("raised", 12, 3, "deadly_request"), ("other", 0, 4, None)],
)
async def test_only_an_engine_that_raises_blocks_a_request(cause, token, crashes, code):
    struck = []

    async def router(request):
        if len(struck) == 4:
            return await count_up(request)
        struck.append(await count_up(request, token))
        await relay.publish(**remove(cause, str(len(struck))))
        return struck[-1]

    async with relay_before(router, processes=2) as relay:
        await relay.publish(**SERVING)
        answers = [await relay.stream(), *await asyncio.gather(*(relay.stream() for _ in range(6)))]
        assert ({(answer.error or {}).get("code") for answer in answers}, len(struck)) == ({code}, crashes)
        found = [each for report in await relay.publish() for each in report["convictions"]]
        assert [each["incident"] for each in found] == ([f"blue/{crashes}"] if code else [])
    async with relay_before(count_up) as other:
        await other.publish(refused=[each["fingerprint"] for each in found])
        assert (await other.stream()).status == (422 if code else 200)
        await other.publish(refused=[])
        assert (await other.stream()).status == 200


async def test_ten_times_too_many_wait():
    is_up = False

    async def router(request):
        return await count_up(request) if is_up else web.Response(status=503)

    async with relay_before(router, max_waiting=20, hold_headers=60) as relay:
        streams = [relay.stream() for _ in range(200)]
        await until(lambda: sum(stream.done() for stream in streams) == 180)
        is_up = True
        answers = await asyncio.gather(*streams)
        assert Counter((a.status, a.error and a.error["code"]) for a in answers) == {
            (200, None): 20,
            (503, "too_many_waiting"): 180,
        }


async def test_the_limits_of_time_and_size():
    async def router(request):
        return web.Response(status=503)

    async with relay_before(router, max_wait=3, hold_headers=0.1, max_body=1000, max_bytes=1500) as relay:
        assert (await relay.stream(prompt="a" * 1000)).status == 413
        answers = await asyncio.gather(*(relay.stream(prompt="a" * 800) for _ in range(2)))
        assert sorted((a.status, a.error["code"], a.comments) for a in answers) == [
            (200, "wait_exceeded", {b": waiting\n"}),
            (503, "too_many_bytes", set()),
        ]
        async with relay.http.post(f"{relay.url}/v1/completions", json={"prompt": "a" * 800}) as answer:
            assert (answer.status, answer.headers["Retry-After"]) == (503, "5")


async def test_a_client_that_never_reads_stalls_only_its_own_stream():
    stalled = asyncio.Event()

    async def router(request):
        if (await request.json())["prompt"] == "a":
            return await count_up(request)
        response = await count_up(request, 1)
        try:
            for _ in range(2000):
                await asyncio.wait_for(response.write(format_event("a" * 100_000) + marks.format_mark(b"[]")), 2)
        except asyncio.TimeoutError:
            stalled.set()
        await asyncio.Event().wait()

    async with (
        relay_before(router) as relay,
        relay.http.post(f"{relay.url}/v1/completions", json={"prompt": "b", "stream": True}),
    ):
        await until(stalled.is_set)
        assert (await relay.stream()).parts == WHOLE


async def test_a_stop_finishes_the_requests_and_announces_the_end_of_connections():
    release = asyncio.Event()
    arrived = asyncio.Event()

    async def router(request):
        if request.method == "GET":
            return web.Response(text="fine")
        arrived.set()
        await release.wait()
        return await count_up(request)

    async def is_closing():
        async with relay.http.get(relay.url) as answer:
            assert await answer.text() == "fine"
            return answer.headers.get("Connection") == "close"

    async with relay_before(router) as relay:
        stream = relay.stream()
        await until(arrived.is_set)
        assert not await is_closing()
        relay.process.terminate()
        await until(is_closing)
        release.set()
        assert (await stream).parts == WHOLE
        await until(lambda: relay.process.poll() == 0)


async def test_a_malformed_request_is_not_logged():
    async with relay_before(count_up) as relay:
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.settings.port)
        with contextlib.closing(writer):
            writer.write(b"POST /v1/completions HTTP/1.1\r\nmy secret prompt\r\n\r\n")
            assert b" 400 " in await reader.readline()
        assert "secret" not in await relay.wait_for_log("ERROR aiohttp")
