"""The fast path and the general path take turns on real sockets, and keep the order of a stream."""

import asyncio
import contextlib
import json
import random
import re
from collections import Counter
from itertools import pairwise

import aiohttp
import pytest
from aiohttp.test_utils import RawTestServer

from tests.support.marked_streams import FORMS, answer_request
from tests.support.relay import build_client_arguments
from tests.support.streams import CHAT, number_random_values
from tests.support.waiting import until
from yrnode.injected.middleware import switch
from yrnode.relay.client import RelayClient
from yrnode.relay.event_stream import EventStreamReader

BODY = {"model": "tiny", "stream": True}
HEADERS = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
END_OF_CHUNK = re.compile(rb'(?<=\]\n\n)|(?<=delta\n)(?=data: .*5")')
"""A chunk ends after each step mark. Some also end between the lines of an event, as behind a proxy."""
WORDS = [f" {number}" for number in range(40)]


@pytest.fixture
def offers(monkeypatch):
    """How often the fast path has written a read, and how often the client was too slow for that."""
    counts = Counter()
    offer = RelayClient.offer_events

    def count(*args):
        is_written = offer(*args)
        counts[is_written] += 1
        return is_written

    monkeypatch.setattr(RelayClient, "offer_events", count)
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    return counts


@contextlib.asynccontextmanager
async def open_relay(words, disturb):
    """Yield the URL of a relay in this process. `disturb` turns a rank's chunks into writes; None cuts the stream."""

    async def play_rank(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                body = json.loads(await reader.readexactly(int(re.search(r"Length: (\d+)", head)[1])))
                parts = END_OF_CHUNK.split(answer_request(head.split()[1], body, words))
                for data in disturb([HEADERS, *(b"%x\r\n%s\r\n" % (len(part), part) for part in (*parts, b""))]):
                    if data is None:
                        return
                    writer.write(data)
                    await asyncio.sleep(0)

    async def relay(request):
        client = RelayClient(*build_client_arguments(request, await request.read()))
        url = f"http://127.0.0.1:{rank.sockets[0].getsockname()[1]}{request.path}"
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                async with http.post(url, data=client.build_body()) as upstream:
                    if await EventStreamReader(client, lambda: None).copy(upstream):
                        return client.response

    rank = await asyncio.start_server(play_rank, "127.0.0.1", 0)
    async with rank, aiohttp.ClientSession() as http, RawTestServer(relay) as server:
        yield f"http://127.0.0.1:{server.port}"


async def assert_is_unbroken(answer, words):
    unbroken = answer_request(answer.url.path, dict(BODY), words).decode()
    assert number_random_values(await answer.text()).split("\n") == number_random_values(unbroken).split("\n")


@pytest.mark.parametrize("path", FORMS)
async def test_splits_and_cuts_at_any_byte_of_the_connection_change_nothing(path, offers):
    generator = random.Random(1)

    def disturb(chunks):
        for chunk in chunks:
            at = generator.choice([1, 2, 3, 4, -1, -2, generator.randrange(len(chunk))])
            forms = [[chunk], [chunk[:at], chunk[at:]], [chunk[:at], None]]
            yield from generator.choices(forms, weights=[40, 10, 1])[0]
            # An empty write lets the general path catch up.
            yield from [b""] * generator.randrange(3)

    async with open_relay(WORDS, disturb) as url, aiohttp.ClientSession() as http:
        for _ in range(25):
            await assert_is_unbroken(await http.post(url + path, json=BODY), WORDS)
    assert offers[True] > 100


def pause_between(chunks):
    for chunk in chunks:
        yield from (chunk, b"", b"")


@pytest.mark.parametrize("path", FORMS)
async def test_a_read_with_several_chunks_takes_the_fast_path(path, offers):
    generator = random.Random(2)

    def join_chunks(chunks):
        starts = [*sorted(generator.sample(range(2, len(chunks), 2), len(chunks) // 4)), len(chunks)]
        return pause_between(b"".join(chunks[start:end]) for start, end in pairwise([0, *starts]))

    async with open_relay(WORDS, join_chunks) as url, aiohttp.ClientSession() as http:
        for _ in range(10):
            await assert_is_unbroken(await http.post(url + path, json=BODY), WORDS)
    assert offers[True] > 20


async def test_a_slow_client_is_left_to_the_general_path(offers):
    words = [f"{number}{'x' * 20_000}" for number in range(500)]
    async with open_relay(words, pause_between) as url, aiohttp.request("POST", url + CHAT, json=BODY) as answer:
        await until(lambda: offers[False])
        await assert_is_unbroken(answer, words)


async def test_a_client_of_http_1_0_gets_no_chunks(offers):
    async with open_relay(WORDS, pause_between) as url, aiohttp.ClientSession(version=aiohttp.HttpVersion10) as http:
        await assert_is_unbroken(await http.post(url + CHAT, json=BODY, headers={"Connection": "close"}), WORDS)
    assert not offers
