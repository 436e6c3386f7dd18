"""The stream of the web page: what it sends and when, and how many or slow clients are handled."""

import asyncio
import contextlib
import json
import socket
import time
from types import SimpleNamespace

import pytest

from tests.api.fake_node_handle import START, snapshot, view
from tests.api.incident_states import PORT_IN_USE, create_restart
from tests.support.waiting import scale, until
from yrnode.api import event_streams
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.lifecycle import ComponentState, Tier

pytestmark = pytest.mark.virtual_time


async def message(response):
    """The next one: its fields."""
    found = {}
    while True:
        line = (await asyncio.wait_for(response.content.readline(), scale(30))).decode().rstrip("\n")
        if not line:
            return found
        name, _, value = line.partition(": ")
        found[name] = json.loads(value) if name == "data" else value


async def until_status(response, condition):
    while True:
        found = await message(response)
        if found.get("event") == "status" and condition(found["data"]):
            return found["data"]


async def test_a_stream_begins_with_the_present_state(node, tcp):
    node.events.emit("etcd", EventType.READY, START)
    async with tcp.get("/stream") as r:
        assert r.content_type == "text/event-stream"
        first = [await message(r) for _ in range(3)]
        assert [m.get("event") for m in first] == ["status", "cache", None]
        assert first[0]["data"]["ready"]
        assert first[1]["data"]["series"] == {}
        assert (first[2]["id"], first[2]["data"]["type"]) == ("1", "ready")
        node.state = snapshot(
            view("worker", Tier.CACHE, ComponentState.FAILED, cause=Cause(Reason.EXITED, "exit code 1"))
        )
        found = await until_status(r, lambda s: not s["ready"])
        assert found["components"]["worker"]["state"] == "failed"


async def test_the_page_gets_an_incident_with_its_obstacle_as_one_card_in_each_language(node, tcp):
    node.state = create_restart(obstacle=PORT_IN_USE)
    async with tcp.get("/stream") as r:
        cards = (await message(r))["data"]["cards"]
    (incident,) = await (await tcp.get("/incidents?cards=1")).json()
    for language, title, label in (("en", "rank/serve/1 on n1 was", "obstacle"), ("zh", "n1 上的 rank", "受阻原因")):
        (card,) = cards[language]
        assert card["title"].startswith(title)
        assert card["title"] == incident["card"][language]["title"]
        assert [(line["label"], line["details"][-1]) for line in card["lines"] if line["role"] == "field"] == [
            (label, "pid 7")
        ]


async def test_a_client_that_reconnects_gets_the_missed_events(node, tcp):
    for target in ("one", "two", "three"):
        node.events.emit(target, EventType.READY, START)
    async with tcp.get("/stream", headers={"Last-Event-ID": "1"}) as r:
        seen = [await message(r) for _ in range(4)]
    assert [m["data"]["target"] for m in seen if "id" in m] == ["two", "three"]


async def test_a_status_with_new_ages_only_is_sent_rarely(tcp, monkeypatch):
    monkeypatch.setattr("yrnode.telemetry.events.IDLE_PERIOD_S", 0.02)
    monkeypatch.setattr(event_streams, "RESEND_PERIOD_S", 0.6)
    async with tcp.get("/stream") as r:
        assert (await message(r))["event"] == "status"
        began = time.monotonic()
        await until_status(r, lambda s: True)
        assert time.monotonic() - began > 0.4


async def test_many_streams_share_their_messages(node, tcp, monkeypatch):
    monkeypatch.setattr(event_streams, "MAX_STREAMS_PER_CLIENT", event_streams.MAX_STREAMS)
    made = []
    snap = node.create_snapshot
    monkeypatch.setattr(node, "create_snapshot", lambda: made.append(time.monotonic()) or snap())
    before = len(asyncio.all_tasks())
    async with contextlib.AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(tcp.get("/stream")) for _ in range(event_streams.MAX_STREAMS)]
        async with tcp.get("/stream", headers={"Connection": "close"}) as refused:
            assert refused.status == 503
        readers = [asyncio.create_task(until_status(r, lambda s: not s["ready"])) for r in opened]
        began = time.monotonic()
        for i in range(100):
            node.events.emit(f"e{i}", EventType.READY, START)
            await asyncio.sleep(0.01)
        node.state = snapshot(view("worker", Tier.CACHE, ComponentState.FAILED))
        await asyncio.wait_for(asyncio.gather(*readers), scale(60))
        seconds = time.monotonic() - began
    # status at most 4 a second and hit rates one in five seconds, for all of them together
    assert len(made) <= 5 * seconds + 10
    await until(lambda: not node.events.readers)
    await until(lambda: len(asyncio.all_tasks()) <= before)


async def test_a_client_that_does_not_read_is_disconnected(node, api, tcp, monkeypatch):
    monkeypatch.setattr(event_streams, "SEND_TIMEOUT_S", 0.3)
    with socket.socket() as s:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        s.connect(("127.0.0.1", api.port))
        s.sendall(b"GET /stream HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await until(lambda: node.events.readers)
        end = time.monotonic() + 20
        while node.events.readers:
            assert time.monotonic() < end, "it is still connected"
            node.events.emit("etcd", EventType.STOPPING, Cause(Reason.EXITED, "x" * 2000, "y" * 2000))
            await asyncio.sleep(0.001)
    async with tcp.get("/livez") as r:
        assert r.status == 200


@pytest.mark.parametrize(
    ("peer", "client"),
    [
        (("127.0.0.5", 1), "this host"),
        (("::1", 1, 0, 0), "this host"),
        (("10.0.0.5", 1), "10.0.0.5"),
        (("::ffff:10.0.0.5", 1, 0, 0), "10.0.0.5"),
        (("fe80::1%eth0", 1, 0, 2), "fe80::/64"),
        (("2001:db8::9", 1, 0, 0), "2001:db8::/64"),
        ("", ""),
    ],
)
def test_the_address_that_counts_as_one_client(peer, client):
    transport = SimpleNamespace(get_extra_info=lambda _: peer)
    assert event_streams._get_client(SimpleNamespace(transport=transport)) == client
