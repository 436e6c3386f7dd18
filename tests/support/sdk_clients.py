"""Clients of the packages `openai` and `anthropic`, without retries."""

import asyncio
import contextlib
import ssl
from collections import Counter

from tests.support.relay import Joined
from tests.support.streams import CHAT, MESSAGES, join_events
from tests.support.waiting import scale

KEY = "key-of-the-tests"
CLIENTS_PER_API = 3
_ARGUMENTS = ("model", "messages", "input", "max_tokens", "max_output_tokens", "tools")


@contextlib.asynccontextmanager
async def open_sdks(url, ca=None):
    """Yield a function that reads the stream for a path and a body, and joins its events."""
    # These imports would add seconds to each collection of the tests.
    import anthropic
    import openai

    options = {"api_key": KEY, "max_retries": 0, "timeout": scale(30)}
    transport = {"verify": ssl.create_default_context(cafile=ca), "trust_env": False}
    of_openai = openai.AsyncOpenAI(
        base_url=f"{url}/v1", http_client=openai.DefaultAsyncHttpxClient(**transport), **options
    )
    of_anthropic = anthropic.AsyncAnthropic(
        base_url=url, http_client=anthropic.DefaultAsyncHttpxClient(**transport), **options
    )

    async def read(path, body, **options):
        api = {CHAT: of_openai.chat.completions, MESSAGES: of_anthropic.messages}.get(path, of_openai.responses)
        arguments = {name: value for name, value in body.items() if name in _ARGUMENTS}
        others = {name: value for name, value in body.items() if name not in _ARGUMENTS}
        async with await api.create(**arguments, extra_body=others, stream=True, **options) as stream:
            events = [event.to_dict(warnings=False) async for event in stream]
        return _join_chunks(events) if path == CHAT else join_events(events)

    async with of_openai, of_anthropic:
        yield read


def _join_chunks(chunks):
    joined = Joined(200, ids=len({(chunk["id"], chunk["created"]) for chunk in chunks}))
    for chunk in chunks:
        joined.add_choice(chunk["choices"][0])
    return joined


async def stream_during(faults, url, ca, bodies):
    """Repeat the request of each path while `faults` runs in a thread, and assert that all get the same answer.

    Return the unbroken answer of each path.
    """
    counts = Counter()
    unequal = []

    async def repeat(path, number):
        while not running.done():
            try:
                answer = await read(path, {**bodies[path], "vllm_xargs": {"client": number}})
            except Exception as e:
                answer = e
            counts[path] += 1
            if answer != whole[path]:
                unequal.append((path, answer))

    async with open_sdks(url, ca) as read:
        whole = {path: await read(path, body) for path, body in bodies.items()}
        running = asyncio.create_task(asyncio.to_thread(faults))
        await asyncio.gather(*(repeat(path, number) for path in bodies for number in range(CLIENTS_PER_API)))
    print(f"streams: {dict(counts)}; lost or unequal: {len(unequal)}")
    assert not unequal, (unequal[:3], whole)
    await running
    return whole
