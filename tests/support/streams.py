"""Read the streams of all APIs in a form that can be compared, and cut them after each event."""

import asyncio
import json
import re

from aiohttp import web

from tests.support.relay import Joined, read_stream, relay_before

TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
_RANDOM = re.compile(r'[0-9a-f]{16,}|(?<=": )\d{10}')
_VARYING_COUNTS = re.compile(r'("(?:cached|cache_write|reasoning)_tokens": )\d+')
"""Also in an unbroken stream, vLLM counts fewer tokens of reasoning if it takes several steps at once."""
_DELTA_TEXTS = ("text", "thinking", "partial_json")


def number_random_values(text):
    """Replace each ID and time by the number of its first use, so that one that changes within a stream shows."""
    numbers = {}
    return _RANDOM.sub(lambda found: str(numbers.setdefault(found[0], len(numbers))), text)


def join_events(events):
    """Join the events of messages or responses. Deltas in a row become one, since steps merge on a busy host."""
    joined = Joined(200, events=len(events))
    previous = None
    for at, event in enumerate(json.loads(_VARYING_COUNTS.sub(r"\g<1>0", number_random_values(json.dumps(events))))):
        assert event.pop("sequence_number", at) == at
        joined.error = event.get("error") or joined.error
        text = _take_text(event)
        if text is None or event != previous:
            key = f"{len(joined.parts)} {json.dumps(event, ensure_ascii=False)}"
        joined.parts[key] += text or ""
        joined.parts["text"] += text or ""
        previous = event
    return joined


def _take_text(event):
    delta = event.get("delta", {})
    if isinstance(delta, str):
        return event.pop("delta")
    return next((delta.pop(name) for name in _DELTA_TEXTS if name in delta), None)


async def read_any_stream(http, url, path, body, on_event=lambda count: None):
    if path in (TEXT, CHAT):
        return await read_stream(http, url, body, on_event)
    events = []
    async with http.post(url + path, json={**body, "stream": True}) as response:
        assert response.status == 200, await response.text()
        async for line in response.content:
            if line.startswith(b"data: {"):
                events.append(json.loads(line[5:]))
                on_event(len(events))
    return join_events(events)


async def cut_everywhere(url, cases, at_once=4, step=1):
    """Break each case once after each of its events. Yield its name, its unbroken answer, and the broken ones.

    `cases`: a path and a body for each name. `step`: the distance of the cuts, except at the ends of a stream.
    """
    cut = set()
    slots = asyncio.Semaphore(at_once)

    async def pass_on(request):
        body = await request.json()
        place = body["vllm_xargs"].pop("cut_after")
        left = -1 if place in cut else place
        async with relay.http.post(url + request.path, json=body) as answer:
            response = web.StreamResponse(status=answer.status, headers={"Content-Type": answer.content_type})
            await response.prepare(request)
            async for line in answer.content:
                if line.startswith(b"data:") and (left := left - 1) == -1:
                    cut.add(place)
                    await response.write(line[: len(line) // 2])
                    break
                await response.write(line)
        return response

    async def read_broken(path, body, place):
        async with slots:
            return await read_any_stream(relay.http, relay.url, path, {**body, "vllm_xargs": {"cut_after": place}})

    async with relay_before(pass_on, max_wait=60) as relay:
        for name, (path, body) in cases.items():
            whole = await read_any_stream(relay.http, url, path, body)
            cut.clear()
            places = [at for at in range(whole.events + 1) if at % step == 0 or not 2 < at < whole.events - 2]
            broken = await asyncio.gather(*(read_broken(path, body, place) for place in places))
            print(f"{name}: {broken.count(whole)} of {len(broken)} equal, {len(cut)} cut")
            # Steps merge on a busy host, so a stream may end before its cut.
            assert len(cut) > (len(places) - 1) / 4
            yield name, whole, dict(zip(places, broken, strict=True))
