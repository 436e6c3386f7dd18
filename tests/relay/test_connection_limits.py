"""A real relay limits the headers and the connections of its clients, and refuses requests while it is saturated."""

import asyncio
import contextlib
import json
import sys

import pytest
from aiohttp import web

from tests.relay.test_guard import bearer, create_rules
from tests.support import relay as relay_support
from tests.support.relay import relay_before
from tests.support.waiting import scale, until
from yrnode.programs.relay.program import build_command
from yrnode.relay.connections import MAX_HEAD_BYTES, MAX_HEADERS, MAX_HELD_BYTES, MAX_URL_BYTES
from yrnode.relay.protocol.messages import NODE_HEADER
from yrnode.relay.protocol.saturation import RelaySaturation

PATH = "/v1/messages"
KEY = bearer("old")
PATCHED_RELAY = """
import asyncio, os, resource, runpy, sys, time
from yrnode.relay import connections

def lag_while(path, run_once=asyncio.BaseEventLoop._run_once):
    asyncio.BaseEventLoop._run_once = lambda loop: (os.path.exists(path) and time.sleep(0.25), run_once(loop))

def limit_connections(**limits):
    connections.ConnectionLimits.fit_open_files = lambda: connections.ConnectionLimits(**limits)

exec(sys.argv[1])
del sys.argv[:2]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


async def answer(request):
    """Respond at once, or with bytes that never end."""
    if "endless" not in request.query:
        return web.json_response({"size": len(await request.read())})
    response = web.StreamResponse()
    await response.prepare(request)
    while True:
        await response.write(b".")
        await asyncio.sleep(0.05)


def build_head(*lines, target=PATH, method="POST"):
    """Return a head with a key, without the empty line at its end."""
    first_lines = (f"{method} {target} HTTP/1.1", "Host: a", "Authorization: Bearer old")
    return "".join(f"{line}\r\n" for line in (*first_lines, *lines)).encode()


def build_padding(size, count=3):
    return [f"X-{number}: {'a' * (size // count)}" for number in range(count)]


REQUEST = build_head("Content-Length: 2") + b"\r\n{}"
ENDLESS = build_head(method="GET", target="/v1/models/a?endless") + b"\r\n"


class RawClient:
    def __init__(self, reader, writer):
        self.reader = reader
        self.writer = writer

    async def send(self, data):
        self.writer.write(data)
        await asyncio.wait_for(self.writer.drain(), scale(30))

    async def read_head(self):
        return await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), scale(30))

    async def exchange(self, data=REQUEST):
        """Return the status and the fields of the next response."""
        await self.send(data)
        head = await self.read_head()
        size = int(head.lower().partition(b"content-length:")[2].split()[0])
        return int(head.split()[1]), json.loads(await self.reader.readexactly(size))

    def abort(self):
        self.writer.transport.abort()

    @property
    def is_closed(self):
        return self.reader.at_eof() or self.reader.exception() is not None


class LimitedRelay:
    def __init__(self, relay, resources):
        self.relay = relay
        self._resources = resources

    async def connect(self, data=b""):
        client = RawClient(*await asyncio.open_connection("127.0.0.1", self.relay.settings.port))
        self._resources.callback(client.abort)
        await client.send(data)
        return client

    async def open_stream(self):
        client = await self.connect(ENDLESS)
        assert b" 200 " in await client.read_head()
        return client

    async def request(self, method="POST", path=PATH, headers=KEY):
        """Return the status, the error code and `Retry-After`."""
        body = {"json": {}} if method == "POST" else {}
        async with self.relay.http.request(method, self.relay.url + path, headers=headers, **body) as response:
            code = (await response.json()).get("error", {}).get("code")
            return response.status, code, response.headers.get("Retry-After")

    async def assert_serves_routine_requests(self):
        requests = (
            self.request("GET", "/health", {}),
            self.request(path=f"{PATH}?probe=yrnode"),
            self.request("GET", "/workers", {NODE_HEADER: "node-secret"}),
        )
        assert await asyncio.gather(*requests) == [(200, None, None)] * 3


@pytest.fixture
async def start(monkeypatch):
    """Start a guarded relay, in which the given code has run first."""

    async def start_relay(patch=""):
        command = [sys.executable, "-c", PATCHED_RELAY, patch]
        monkeypatch.setattr(
            relay_support, "build_command", lambda settings: [*command, *build_command(settings)[-2:]]
        )
        relay = await resources.enter_async_context(relay_before(answer))
        await relay.publish(access=create_rules())
        return LimitedRelay(relay, resources)

    async with contextlib.AsyncExitStack() as resources:
        yield start_relay


async def assert_flows(stream):
    """Read more than can have been buffered."""
    await asyncio.wait_for(stream.reader.read(1 << 16), scale(30))
    assert await asyncio.wait_for(stream.reader.readexactly(30), scale(30))


async def test_a_head_beyond_a_limit_gets_431_in_the_format_of_the_api(start):
    limited = await start()
    heads = {
        "unfinished": build_head(*build_padding(7_000_000, 120)),
        "finished": build_head(*build_padding(MAX_HEAD_BYTES)) + b"\r\n",
        "one header": build_head(*build_padding(7_000_000, 1)),
        "many headers": build_head(*build_padding(0, MAX_HEADERS)) + b"\r\n",
        "URL": build_head(target=f"{PATH}?{'a' * MAX_URL_BYTES}") + b"\r\n",
    }
    for name, head in heads.items():
        for earlier_requests in range(2):
            client = await limited.connect()
            for _ in range(earlier_requests):
                await client.exchange()
            status, fields = await client.exchange(head)
            assert (status, fields["type"], fields["error"]["code"]) == (431, "error", "headers_too_large"), name


async def test_neither_bodies_nor_earlier_heads_count_for_the_size(start):
    client = await (await start()).connect()
    head = build_head("Transfer-Encoding: chunked", *build_padding(8000))
    count = MAX_HELD_BYTES // 4
    chunks = b"10\r\n%s\r\n" % (b" " * 16) * count + b"2\r\n{}\r\n0\r\n\r\n"
    assert await client.exchange(head + b"\r\n" + chunks) == (200, {"size": 16 * count + 2})
    # The relay removes these headers, which the mock would refuse.
    padding = [f"Proxy-Authorization: {'a' * (MAX_HEAD_BYTES // 3 - 100)}"] * 3
    for _ in range(20):
        await client.send(build_head("Content-Length: 2", *padding))
        assert await client.exchange(b"\r\n{}") == (200, {"size": 2})


async def test_a_slow_head_gets_408_but_streams_and_idle_connections_stay(start):
    limited = await start(f"connections.HEAD_TIMEOUT_S = {scale(1)}")
    stream = await limited.open_stream()
    await stream.send(b"\r\n")
    idle, used = await limited.connect(), await limited.connect()
    await idle.exchange()
    await used.exchange()
    silent, new = await limited.connect(), await limited.connect()
    for status, fields in await asyncio.gather(*(client.exchange(build_head()) for client in (used, new))):
        assert (status, fields["error"]["code"]) == (408, "headers_timeout")
    await until(lambda: silent.is_closed and used.is_closed and new.is_closed)
    await assert_flows(stream)
    assert (await idle.exchange())[0] == 200


@pytest.mark.parametrize(
    ("patch", "data"),
    [
        pytest.param("resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))", b"", id="open files"),
        pytest.param("limit_connections(anonymous=20)", b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n", id="health"),
        pytest.param("limit_connections(anonymous=20)", REQUEST.replace(b"old", b"bad"), id="wrong key"),
        pytest.param("limit_connections(anonymous_bytes=10**6)", build_head(*build_padding(60_000)), id="bytes"),
    ],
)
async def test_connections_without_a_key_displace_only_each_other(start, patch, data):
    limited = await start(f"{patch}; connections.HEAD_TIMEOUT_S = 3600")
    stream, idle = await limited.open_stream(), await limited.connect()
    await idle.exchange()
    # The limit for bytes closes only connections that hold some.
    oldest = await limited.connect(data if "anonymous_bytes" in patch else b"")
    for _ in range(200):
        await limited.connect(data)
    await until(lambda: oldest.is_closed)
    await limited.assert_serves_routine_requests()
    assert (await limited.request())[0] == (await idle.exchange())[0] == 200
    await assert_flows(stream)


async def test_large_heads_do_not_displace_a_new_connection(start):
    limited = await start("limit_connections(anonymous_bytes=10**6); connections.HEAD_TIMEOUT_S = 3600")
    new = await limited.connect()
    large = [await limited.connect(build_head(*build_padding(60_000))) for _ in range(100)]
    await until(lambda: sum(client.is_closed for client in large) >= 80)
    assert (await new.exchange())[0] == 200


async def test_the_limit_closes_an_idle_connection_before_it_refuses_a_request(start):
    limited = await start("limit_connections(admitted=2)")
    idle = await limited.connect()
    await idle.exchange()
    streams = [await limited.open_stream(), await limited.open_stream()]
    await until(lambda: idle.is_closed)
    assert await limited.request() == (503, "relay_saturated", "5")
    await limited.assert_serves_routine_requests()
    await assert_flows(streams[0])
    streams[1].writer.close()

    async def is_served():
        return (await limited.request())[0] == 200

    await until(is_served)


async def test_trailers_count_for_the_memory_of_connections_without_a_key(start):
    limited = await start("limit_connections(anonymous_bytes=connections.MAX_USUAL_BYTES)")
    head = b"POST /v1/messages HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n"
    client = await limited.connect()
    assert (await client.exchange(head))[0] == 401
    with contextlib.suppress(ConnectionError):
        await client.send("\r\n".join(build_padding(120 * 60_000, 120)).encode())
    await until(lambda: client.is_closed)
    # aiohttp would close it too, but later and in good order.
    assert client.reader.exception()


async def test_pipelined_requests_are_served_in_order(start):
    client = await (await start()).connect(REQUEST * 3 + b"POST / HTTP/1.1\r\n")
    await client.send(b"X: %s\r\n" % (b"a" * 50_000) * 10)
    assert [(await client.exchange(b""))[0] for _ in range(4)] == [200, 200, 200, 431]


@pytest.mark.long
async def test_a_saturated_process_refuses_new_requests_and_keeps_its_streams(start, tmp_path):
    async def has_result(*result):
        return await limited.request() == result

    lag = tmp_path / "lag"
    limited = await start(f"lag_while({str(lag)!r})")
    stream = await limited.open_stream()
    lag.touch()
    await until(lambda: has_result(503, "relay_saturated", "5"), 60)
    await limited.assert_serves_routine_requests()
    assert (await limited.request(headers={}))[0] == 401
    [report] = await limited.relay.publish()
    assert report["reached_limits"] == ["processes"]
    await assert_flows(stream)
    lag.unlink()
    await until(lambda: has_result(200, None, None))
    await assert_flows(stream)


@pytest.mark.parametrize(
    ("lags_s", "expected"),
    [
        pytest.param([0.5, 0.5, 0.5, 0.5, 0], "..xx.", id="it lasts as long as the lag"),
        pytest.param([0.5, 0.5, 0, 9, 0, 0.5], "......", id="bursts and single pauses"),
        pytest.param([0.5, 0.5, 0.5, 0, 0.5], "..x.x", id="a relapse"),
        pytest.param([0.5, 0.5, 0.5, *[0] * 10, 0.5], "..x" + "." * 11, id="a later pause"),
        pytest.param([0, 0, 0, 0], "....", id="connections only wait"),
    ],
)
def test_only_a_lasting_lag_is_a_saturation(lags_s, expected):
    saturation = RelaySaturation()
    found = ""
    for second, lag_s in enumerate(lags_s, 1):
        saturation.record_sample(second, lag_s, second, has_backlog=True)
        found += "x" if saturation.is_saturated(second) else "."
    assert found == expected
