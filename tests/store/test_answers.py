"""Servers and programs that send endless data: reading stops at a limit, and the reason is reported."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from tests.programs.checks.conftest import SUBJECT, create_context
from yrnode.cli.client import DaemonClient, DaemonLocation, DaemonUnreachable
from yrnode.model.check_result import CheckStatus
from yrnode.model.json_text import parse_json
from yrnode.model.spec import CheckSpec
from yrnode.process.command_output import read_command_output
from yrnode.programs.base.checks.http import HttpCheck
from yrnode.programs.base.preflight import command
from yrnode.programs.router.router_api import RouterError, request_router
from yrnode.programs.vllm.checks.engine_progress import EngineProgressCheck
from yrnode.programs.vllm.client.completion import Prompt, create_server, probe_server
from yrnode.programs.vllm.client.engine_metrics import count_unfinished_requests
from yrnode.store.errors import StoreUnavailable
from yrnode.store.etcd import Store
from yrnode.store.etcd_member import EtcdMemberClient
from yrnode.store.http_responses import MAX_ANSWER_BYTES, MAX_PAGE_BYTES, open_session, read_at_most
from yrnode.store.http_transport import HttpTransport
from yrnode.store.transport import MAX_MESSAGE_BYTES

pytestmark = pytest.mark.virtual_time

PART = b"x" * (256 * 1024)
HEAD = b"HTTP/1.1 200 OK\r\nYrnode-Node: t/n0\r\nContent-Type: text/plain\r\n\r\n"


class EndlessServer:
    """Answers every request with 200 and an endless body. `sent`: the most bytes that one client has read."""

    def __init__(self) -> None:
        self.sent = 0
        self.url = ""

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        sent = 0
        try:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(HEAD)
            while True:
                writer.write(PART)
                await writer.drain()
                sent += len(PART)
                self.sent = max(self.sent, sent)
        except (OSError, EOFError):
            pass
        finally:
            writer.close()


@asynccontextmanager
async def run_endless_server() -> AsyncIterator[EndlessServer]:
    peer = EndlessServer()
    server = await asyncio.start_server(peer.answer, "127.0.0.1", 0)
    peer.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield peer
    finally:
        server.close()


BUFFERED_BYTES = 16 * 1024**2
"""Buffers of the kernel, the client and the server."""


async def test_health_checks_stop_reading_and_fail() -> None:
    async with run_endless_server() as peer, open_session() as http:
        params = {"url": peer.url, "model": "m", "key": "", "group": "g", "load": False, "stall_timeout_s": 60.0}
        health = HttpCheck(CheckSpec("c", period_s=1.0, timeout_s=5.0, params=params), create_context(http))
        for probe in (
            partial(health.probe, SUBJECT),
            partial(probe_server, http, create_server(params), Prompt("x")),
        ):
            found = await probe()
            assert found.status is CheckStatus.FAIL
            assert "the response is longer than 1 MiB" in found.detail
            assert peer.sent < MAX_ANSWER_BYTES + BUFFERED_BYTES
        found = await EngineProgressCheck(
            CheckSpec("c", period_s=1.0, timeout_s=5.0, params=params), create_context(http)
        ).probe(SUBJECT)
        assert (found.status, "longer than 16 MiB" in found.detail) == (CheckStatus.UNKNOWN, True)
        assert await count_unfinished_requests(http, peer.url, 5.0) is None
        with pytest.raises(RouterError, match="the response is longer than 1 MiB"):
            await request_router(http, "GET", peer.url, 5.0)
        assert peer.sent < MAX_PAGE_BYTES + BUFFERED_BYTES


async def test_the_etcd_clients_stop_reading() -> None:
    async with run_endless_server() as peer:
        store, members = Store(HttpTransport([peer.url], timeout_s=20.0)), EtcdMemberClient()
        try:
            with pytest.raises(StoreUnavailable, match="longer than 64 MiB"):
                await store.get("k")
            assert peer.sent < MAX_MESSAGE_BYTES + BUFFERED_BYTES
            peer.sent = 0
            with pytest.raises(StoreUnavailable, match="longer than 64 MiB"):
                await store.stream("k", 1)
            assert peer.sent < MAX_MESSAGE_BYTES + BUFFERED_BYTES
            peer.sent = 0
            assert await members.query_peer_port(peer.url) is None
            assert peer.sent < BUFFERED_BYTES
        finally:
            await members.close()
            await store.close()


async def test_the_command_line_stops_reading(tmp_path: Path) -> None:
    async with run_endless_server() as peer:
        port = int(peer.url.rpartition(":")[2])
        client = DaemonClient(DaemonLocation("f", "t", "n0", tmp_path, tmp_path, tmp_path, "127.0.0.1", port))
        for request in (lambda: client.get_json("/status"), lambda: list(client.stream_events("/events"))):
            with pytest.raises(DaemonUnreachable, match="longer than 64 MiB"):
                await asyncio.to_thread(request)


async def test_endless_headers_do_not_fill_the_memory() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\n")
        with contextlib.suppress(OSError):
            while True:
                writer.write(b"X-A: b\r\n" * 4096)
                await writer.drain()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    async with open_session(timeout_s=30.0) as http:
        with pytest.raises(aiohttp.ClientError, match="Too many headers"):
            await http.get(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    server.close()


async def test_nothing_is_decompressed(serve) -> None:
    bomb = gzip.compress(bytes(8 * MAX_ANSWER_BYTES))

    async def answer(request: web.Request) -> web.Response:
        assert request.headers["Accept-Encoding"] == "identity"
        return web.Response(body=bomb, headers={"Content-Encoding": "gzip"})

    url = await serve(web.get("/", answer))
    async with open_session() as http, http.get(url) as response:
        assert await read_at_most(response) == bomb


def test_json_that_is_nested_too_deeply_is_invalid() -> None:
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json(b"[" * 100_000)


def test_a_program_with_endless_output_is_killed() -> None:
    found = command.run_command(["cat", "/dev/zero"])
    assert found.error == "it wrote more than 16 MiB"


def test_output_is_read_completely_or_until_the_timeout() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen(
        ["sh", "-c", "echo a; echo b >&2; head -c 300000 /dev/zero"], stdout=pipe, stderr=pipe
    ) as p:
        out, err = read_command_output(p, 20.0)
    assert (len(out), err, p.returncode) == (300_002, b"b\n", 0)
    with subprocess.Popen(["yes"], stdout=pipe, stderr=pipe) as p:
        with pytest.raises(subprocess.TimeoutExpired):
            read_command_output(p, 0.1, 1 << 40)
        p.kill()
