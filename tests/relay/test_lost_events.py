"""A silent stream moves only if its rank has produced events that have not arrived."""

import asyncio
import contextlib
import json

import pytest
from aiohttp import web

from tests.relay.test_relay import WHOLE, count_up, format_event
from tests.relay.test_retries import relay_before_ranks
from tests.support.relay import relay_before
from tests.support.releases import LAST_RELEASE
from tests.support.stage_ranks import running_ranks
from yrnode.injected.middleware import marks, sent_streams, switch
from yrnode.injected.middleware.exchange import Exchange
from yrnode.injected.middleware.journal import StreamJournal
from yrnode.injected.middleware.stalls import Obstacle
from yrnode.programs.vllm.checks.stalled_requests import exchange_stall_files

MAX_WAIT_S = 3
VERSIONS = {group: {"revision": "1-a", "generation": 1} for group in ("blue", "green")}


async def list_outcomes(relay):
    [record] = await relay.wait_for_records(1)
    return [attempt.outcome for attempt in record.attempts]


@pytest.mark.parametrize(
    ("progress", "outcome"),
    [
        ({"marks": 11, "has_ended": False, "stall_limit_s": 1}, "undelivered"),
        ({"marks": 0, "has_ended": True, "stall_limit_s": 1}, "undelivered"),
        # A parser holds the tokens back.
        ({"marks": 10, "has_ended": False, "stall_limit_s": 1}, "idle_timeout"),
        ({"marks": 11, "has_ended": False, "stall_limit_s": 100}, "idle_timeout"),
        ({"marks": 11, "has_ended": False, "stall_limit_s": None}, "idle_timeout"),
        # The question has reached another API server.
        ({}, "idle_timeout"),
    ],
)
async def test_a_stream_continues_elsewhere_if_its_rank_is_ahead(progress, outcome):
    stream_ids = []

    async def rank(request):
        if request.method == "GET":
            assert request.path.endswith(sent_streams.PATH + stream_ids[0])
            return web.Response(text=json.dumps(progress), content_type=sent_streams.CONTENT_TYPE)
        stream_ids.append(request.headers[sent_streams.ID_HEADER])
        if len(stream_ids) > 1:
            return await count_up(request)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(marks.format_mark(marks.BEGIN, b"blue"))
        for token in range(10):
            await response.write(format_event(str(token)) + marks.format_mark(b"[%d,[[1],[2]]]" % token))
        await asyncio.Event().wait()

    async with relay_before_ranks(rank, max_wait=MAX_WAIT_S) as relay:
        await relay.publish(versions=VERSIONS)
        assert (await relay.stream()).parts == WHOLE
        assert await list_outcomes(relay) == [outcome, "completed"]


@contextlib.asynccontextmanager
async def losing_first_response(url):
    """Yield the URL of a TCP proxy, whose first connection passes data only to the rank."""
    writers = []

    async def copy(reader, writer):
        while data := await reader.read(1 << 16):
            if writer:
                writer.write(data)

    async def connect(reader, writer):
        is_first = not writers
        rank_reader, rank_writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        writers.extend((writer, rank_writer))
        await asyncio.gather(copy(reader, rank_writer), copy(rank_reader, None if is_first else writer))

    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in writers:
            writer.close()


@pytest.mark.parametrize(
    ("releases", "is_queued", "outcomes"),
    [
        ({}, False, ["undelivered", "completed"]),
        ({}, True, ["idle_timeout"]),
        ({"blue": LAST_RELEASE}, False, ["undelivered", "completed"]),
    ],
)
async def test_the_middleware_distinguishes_a_lost_response_from_a_queue(tmp_path, releases, is_queued, outcomes):
    async with (
        running_ranks(tmp_path, "blue", releases=releases) as [rank],
        losing_first_response(rank.url) as url,
        relay_before(count_up, router_url="", sends_tickets=False, max_wait=MAX_WAIT_S) as relay,
    ):
        (rank.directory / switch.OFF_FILE).touch()
        exchange_stall_files(rank.directory, dict.fromkeys(Obstacle, 0.5))
        rank.is_paused = is_queued
        routes = {"backends": [{"url": url, "group": "blue"}], "models": {"blue": ["m"]}, "versions": VERSIONS}
        await relay.publish(groups=["blue"], is_complete=True, **routes)
        await relay.stream()
        assert await list_outcomes(relay) == outcomes


async def test_a_rank_counts_only_the_steps_that_have_given_events(monkeypatch):
    monkeypatch.setattr(switch, "read_identity", lambda: ("blue", 1))
    monkeypatch.setattr(sent_streams, "read_limits", lambda: {"SKIPPED": 5, "LOAD": 20})
    monkeypatch.setattr(sent_streams, "KEPT_ENDS", 1)
    streams = sent_streams.SentStreams()
    exchange = Exchange(None)
    journal = exchange.journal = StreamJournal([], is_marked=True)
    with streams.include(exchange, "one"):
        journal.set_prompt([1])
        journal.add_step([2], None)
        journal.mark(format_event("a"))
        journal.add_step([3], None)
        assert json.loads(streams.describe("one")) == {"marks": 1, "has_ended": False, "stall_limit_s": 5}
    assert json.loads(streams.describe("one"))["has_ended"]
    with streams.include(exchange, "two"):
        pass
    assert streams.describe("one") == b"{}"
