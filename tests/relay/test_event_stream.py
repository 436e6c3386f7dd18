"""Whatever happens to the bytes of an upstream stream, a client gets whole events, each of them once."""

import asyncio
import json
from itertools import pairwise
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request
from hypothesis import given
from hypothesis import strategies as st

from tests.support.marked_streams import FORMS, answer_request
from tests.support.streams import CHAT, MESSAGES, RESPONSES, number_random_values
from yrnode.relay.access import Access
from yrnode.relay.client import RelayClient
from yrnode.relay.event_stream import EventStreamReader
from yrnode.relay.rank import marks, switch

BODY = {"model": "tiny", "stream": True, "stream_options": {"include_usage": True}}
REQUESTS = {path: make_mocked_request("POST", path) for path in FORMS}
WORDS = ["a", "文", '"id": "x"', "\n\n: yr1 end\n\n", "data: [DONE]", '{"error": {"code": 500}}', "\r\n", "\\"]


@pytest.fixture(autouse=True, scope="module")
def identity():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(switch, "read_identity", lambda: ("blue", 1))
        yield


class RecordingClient(RelayClient):
    def __init__(self, path, sends_tickets=True):
        super().__init__(REQUESTS[path], json.dumps(BODY).encode(), Access(), sends_tickets=sends_tickets)
        self.received = b""

    async def write(self, data):
        self.writes += 1
        self.received += data

    def ask_rank(self, words, fails_at=None):
        return answer_request(self.request.path, json.loads(self.build_body()), words, fails_at)

    async def read(self, stream, splits=(), breaks_off=False):
        """Return whether the relay takes the stream for complete."""
        pieces = (stream[start:end] for start, end in pairwise(sorted({0, *splits, len(stream)})))

        async def readany():
            piece = next(pieces, b"")
            if breaks_off and not piece:
                raise aiohttp.ClientPayloadError
            return piece

        self.reader = EventStreamReader(self, lambda: None)
        return await self.reader.copy(SimpleNamespace(headers={}, content=SimpleNamespace(readany=readany)))

    def assert_has_answer(self, words):
        unbroken = answer_request(self.request.path, dict(BODY), words)
        assert number_random_values(self.received.decode()) == number_random_values(unbroken.decode())


@pytest.mark.parametrize("path", FORMS)
@given(st.lists(st.sampled_from(WORDS), min_size=1, max_size=12), st.randoms(use_true_random=True))
def test_splits_cuts_and_dead_engines_change_nothing(path, words, generator):
    async def deliver():
        for faults_left in range(generator.randrange(6), -1, -1):
            fault = generator.choice(["cut", "cut", "death"]) if faults_left else ""
            stream = client.ask_rank(words, generator.randrange(len(words)) if fault == "death" else None)
            stream = stream.replace(b"\n\n", generator.choice([b"\n\n", b"\n\n: keep-alive\n\n"]), 2)
            stream = stream.replace(b"\n", generator.choice([b"\n", b"\r\n"]))
            if fault == "cut":
                stream = stream[: generator.randrange(len(stream))]
            splits = generator.sample(range(len(stream)), len(stream) // generator.choice([1, 30, 1000]))
            assert await client.read(stream, splits) == (not fault)

    client = RecordingClient(path)
    asyncio.run(deliver())
    client.assert_has_answer(words)


@pytest.mark.parametrize("path", FORMS)
async def test_a_cut_at_each_byte_changes_nothing(path):
    # The checksums, and so the length, are the same in each stream.
    for length in range(len(RecordingClient(path).ask_rank("ab"))):
        client = RecordingClient(path)
        assert not await client.read(client.ask_rank("ab")[:length])
        assert await client.read(client.ask_rank("ab"))
        client.assert_has_answer("ab")


@pytest.mark.parametrize("path", FORMS)
async def test_a_stream_without_marks_is_complete_only_with_its_last_event(path):
    stream = answer_request(path, dict(BODY), "ab")
    for length in range(len(stream) + 1):
        client = RecordingClient(path, sends_tickets=False)
        assert await client.read(stream[:length]) == (length == len(stream))
        assert client.received == b"".join(stream[:length].rpartition(b"\n\n")[:2])


@pytest.mark.parametrize("path", FORMS)
async def test_a_rank_that_ignores_the_ticket_adds_nothing(path):
    client = RecordingClient(path)
    await client.read(client.ask_rank("abc", fails_at=2))
    received = client.received
    assert not await client.read(answer_request(path, dict(BODY), "abc"))
    assert (client.reader.is_replay_ignored, client.received) == (True, received)


async def test_a_break_after_the_last_event_loses_nothing():
    client = RecordingClient(CHAT, sends_tickets=False)
    assert await client.read(client.ask_rank("ab"), breaks_off=True)
    client.assert_has_answer("ab")


async def test_held_events_pass_when_a_rank_withdraws_its_marks():
    client = RecordingClient(RESPONSES)
    first, rest = answer_request(RESPONSES, dict(BODY), "ab").split(b"\n\n", 1)
    assert await client.read(marks.format_mark(marks.BEGIN) + first + b"\n\n" + marks.format_mark(marks.PLAIN) + rest)
    client.assert_has_answer("ab")


@pytest.mark.parametrize(
    ("path", "event", "status"),
    [
        (CHAT, b'data: {"error": {"code": 500}}', 500),
        (CHAT, b'data: {"error": {"code": 503}}', 503),
        (CHAT, b'data: {"error": {"code": 429}}', 429),
        (CHAT, b'data: {"error": {"code": 400}}', None),
        (MESSAGES, b'event: error\ndata: {"type":"error","error":{"type":"internal_error"}}', 500),
        (MESSAGES, b'event: error\ndata: {"type":"error","error":{"type":"api_error"}}', 500),
        (MESSAGES, b'event: error\ndata: {"type":"error","error":{"type":"overloaded_error"}}', 503),
        (MESSAGES, b'event: error\ndata: {"type":"error","error":{"type":"invalid_request_error"}}', None),
    ],
)
async def test_only_the_requests_own_error_is_passed_on(path, event, status):
    client = RecordingClient(path)
    is_complete = await client.read(event + b"\n\n")
    if status is None:
        assert (is_complete, client.received) == (True, event + b"\n\n")
    else:
        assert (is_complete, client.received, client.reader.error.status) == (False, b"", status)
