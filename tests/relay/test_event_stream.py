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
from tests.support.relay import build_client_arguments
from tests.support.streams import CHAT, MESSAGES, RESPONSES, TEXT, number_random_values
from yrnode.injected.middleware import journal, marks, switch
from yrnode.relay.client import RelayClient
from yrnode.relay.event_stream import EventStreamReader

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
        body = json.dumps(BODY).encode()
        super().__init__(*build_client_arguments(REQUESTS[path], body, sends_tickets=sends_tickets))
        self.received = b""

    async def write(self, data):
        self.writes += 1
        self.received += data

    def ask_rank(self, words, fails_at=None):
        return answer_request(self.request.path, json.loads(bytes(self.build_body())), words, fails_at)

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
    opening_events = {MESSAGES: 1, RESPONSES: 2}.get(path, 0)
    for length in range(len(stream) + 1):
        client = RecordingClient(path, sends_tickets=False)
        assert await client.read(stream[:length]) == (length == len(stream))
        events = b"".join(stream[:length].rpartition(b"\n\n")[:2])
        assert client.received == (events if events.count(b"\n\n") > opening_events else b"")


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


ROLE = b'data: {"choices":[{"index":0,"delta":{"role":"assistant","content":""},"finish_reason":null}]}'
USAGE = b'data: {"choices":[],"usage":{"completion_tokens":0}}'
MESSAGE_START = b"event: message_start\ndata: {}"
MESSAGE_DELTA = b'event: message_delta\ndata: {"delta":{"stop_reason":"end_turn"},"usage":{"output_tokens":%d}}'
MESSAGE_STOP = b"event: message_stop\ndata: {}"
# The events before the engine's first output, and after it.
FAILED_LOADS = {
    "text on 0.23": (TEXT, [], [marks.DONE]),
    "chat on 0.23": (CHAT, [], [ROLE, USAGE, marks.DONE]),
    "chat on 0.35": (CHAT, [], [ROLE, b'data: {"error": {"code": 500}}', marks.DONE]),
    "messages on 0.23": (MESSAGES, [], [MESSAGE_START, MESSAGE_DELTA % 0, MESSAGE_STOP]),
    "messages on 0.35": (MESSAGES, [], [MESSAGE_START, b'event: error\ndata: {"error":{"type":"api_error"}}']),
    "responses": (RESPONSES, [b"event: response.created\ndata: {}", b"event: response.in_progress\ndata: {}"], [b""]),
}


@pytest.mark.parametrize("rank", ["marked", "plain", "without the middleware"])
@pytest.mark.parametrize("name", FAILED_LOADS)
async def test_the_client_gets_nothing_of_a_stream_whose_load_has_failed(name, rank):
    path, before, after = FAILED_LOADS[name]
    own = journal.StreamJournal([], is_marked=rank == "marked")
    stream = own.begin() + b"".join(own.mark(event + b"\n\n") for event in before)
    own.add_step([], "error")
    stream += b"".join(own.mark(event + b"\n\n") for event in after)
    if rank == "without the middleware":
        stream = b"\n\n".join([*before, *after, b""])
    client = RecordingClient(path)
    assert not await client.read(stream, range(len(stream)))
    assert not client.received


async def test_a_stream_is_incomplete_if_one_of_its_choices_has_failed():
    own = journal.StreamJournal([], is_marked=False)
    stream = own.begin() + own.mark(b'data: {"choices":[{"text":"a","finish_reason":"stop"}]}\n\n')
    own.add_step([], "error")
    assert not await RecordingClient(TEXT).read(stream + own.mark(marks.DONE + b"\n\n"))


@pytest.mark.parametrize(
    ("path", "events"),
    [
        (CHAT, [ROLE.replace(b"null", b'"stop"'), marks.DONE]),
        (CHAT, [b"data: [1]", marks.DONE]),
        (MESSAGES, [MESSAGE_START, MESSAGE_DELTA % 1, MESSAGE_STOP]),
        (RESPONSES, [b"event: response.completed\ndata: {}", marks.DONE]),
    ],
)
async def test_a_model_may_stop_at_its_first_token(path, events):
    assert await RecordingClient(path, sends_tickets=False).read(b"\n\n".join([*events, b""]))
