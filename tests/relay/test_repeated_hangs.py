"""A request that stalls each rank before its first token does not take all replicas out in turn."""

import asyncio
import contextlib
from dataclasses import dataclass, field

import pytest
from aiohttp import web

from tests.relay.test_relay import SERVING, count_up
from tests.relay.test_retries import get_group, post, relay_before_ranks
from tests.support.relay import relay_before
from tests.support.waiting import until

both_forms = pytest.mark.parametrize("is_stream", [False, True])


@dataclass
class StalledRanks:
    """Each of them holds the request until `may_finish` is set."""

    seen: list = field(default_factory=list)
    may_finish: asyncio.Event = field(default_factory=asyncio.Event)
    tokens: int = 0
    """A stream gets so many from each of the first two ranks."""
    received: bytes = b""
    should_retry: str | None = None

    async def handle(self, request):
        self.seen.append(get_group(request))
        if self.tokens and len(self.seen) <= 2:
            await count_up(request, self.tokens * len(self.seen))
        await self.may_finish.wait()
        return await count_up(request) if (await request.json())["stream"] else web.json_response({})

    async def remove(self, attempt, cause, **details):
        """Remove the group of that attempt, as the daemon does."""
        await until(lambda: len(self.seen) >= attempt)
        removal = {"group": self.seen[attempt - 1], "cause": cause, "incident": "", **details}
        await self.relay.publish(departures=self.relay.state["departures"] | {f"{attempt} {cause}": removal})

    async def restart_for_hang(self, attempt):
        await self.remove(attempt, "other", incident="blue/2", restarts_for_hang=True)

    async def finish(self, attempts):
        await until(lambda: len(self.seen) >= attempts)
        self.may_finish.set()
        assert await self.reply == 200
        assert len(self.seen) == attempts


@contextlib.asynccontextmanager
async def stalled_request(is_stream, groups=("blue", "green", "red"), tokens=0, **settings):
    async def send():
        body = {"prompt": "a", "stream": is_stream}
        async with ranks.relay.http.post(f"{ranks.relay.url}/v1/completions", json=body) as response:
            ranks.should_retry = response.headers.get("X-Should-Retry")
            async for data in response.content.iter_any():
                ranks.received += data
            return response.status

    ranks = StalledRanks(tokens=tokens)
    async with relay_before_ranks(ranks.handle, groups, **settings) as ranks.relay:
        ranks.reply = asyncio.create_task(send())
        yield ranks


@both_forms
async def test_the_second_rank_may_finish_it_although_it_seems_to_hang(is_stream):
    async with stalled_request(is_stream) as ranks:
        await ranks.remove(1, "hung")
        await ranks.remove(2, "hung")
        await ranks.finish(attempts=2)


@both_forms
@pytest.mark.parametrize("groups", [("blue",), ("blue", "green", "red")])
async def test_it_ends_when_the_second_rank_restarts_for_the_hang(is_stream, groups):
    async with stalled_request(is_stream, groups) as ranks:
        await ranks.restart_for_hang(1)
        await ranks.restart_for_hang(2)
        await until(lambda: ranks.reply.done() or len(ranks.seen) > 2)
        assert len(ranks.seen) == 2
        assert await ranks.reply == 502
    assert b"hung with this request twice" in ranks.received
    assert ranks.should_retry == "false"


async def hang_twice(ranks):
    await ranks.restart_for_hang(1)
    await ranks.restart_for_hang(2)
    assert await ranks.reply == 502
    ranks.may_finish.set()


async def send_again(ranks, is_stream=False, prompt="a"):
    body = {"prompt": prompt, "stream": is_stream}
    async with ranks.relay.http.post(f"{ranks.relay.url}/v1/completions", json=body) as response:
        return response.status, await response.text()


@both_forms
async def test_a_client_that_repeats_it_reaches_no_further_rank(is_stream):
    async with stalled_request(is_stream, processes=2) as ranks:
        await hang_twice(ranks)
        for status, text in await asyncio.gather(*(send_again(ranks, is_stream) for _ in range(8))):
            assert (status, "deadly_request" in text, "hung with it twice" in text) == (422, True, True)
        assert len(ranks.seen) == 2
        assert (await send_again(ranks, is_stream, "b"))[0] == 200


async def test_the_refusal_ends():
    async def is_served():
        return (await send_again(ranks))[0] == 200

    async with stalled_request(is_stream=False, refuse_for=0.2) as ranks:
        await hang_twice(ranks)
        await until(is_served)
        assert len(ranks.seen) == 3


@pytest.mark.parametrize(("cause", "incident"), [("lost", ""), ("other", "green/2")])
async def test_another_fault_of_the_second_rank_moves_it_again(cause, incident):
    async with stalled_request(is_stream=True) as ranks:
        await ranks.remove(1, "hung")
        await ranks.remove(2, cause, incident=incident)
        await ranks.finish(attempts=3)


async def test_a_stream_that_gets_tokens_is_moved_for_each_hang():
    async with stalled_request(is_stream=True, tokens=2) as ranks:
        for attempt in (1, 2):
            await until(lambda attempt=attempt: ranks.received.count(b"data:") == 2 * attempt)
            await ranks.remove(attempt, "hung")
        await ranks.finish(attempts=3)


async def test_behind_a_router_the_restart_for_the_first_hang_is_no_second_one():
    seen = []
    may_fail = asyncio.Event()

    async def route(request):
        seen.append(request)
        await may_fail.wait()
        return web.json_response({}) if len(seen) > 2 else web.Response(status=500, text="a rank has ended")

    hung = {"hung": {"group": "blue", "cause": "hung", "incident": ""}}
    restart = {"group": "blue", "cause": "other", "incident": "blue/2", "restarts_for_hang": True}
    async with relay_before(route) as relay:
        await relay.publish(**SERVING)
        reply = asyncio.create_task(post(relay, "a"))
        await until(lambda: seen)
        await relay.publish(departures=hung)
        await until(lambda: len(seen) == 2)
        may_fail.set()
        await relay.publish(departures=hung | {"restart": restart})
        assert (await reply).status == 200
