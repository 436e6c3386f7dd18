"""Unfinished TLS handshakes share the room of the connections without a key, and lock no client out."""

import asyncio
import contextlib
import socket
import ssl
import sys

import pytest
from aiohttp import web

from tests.relay.test_connection_limits import PATCHED_RELAY, RawClient
from tests.relay.test_guard import create_rules
from tests.support import relay as relay_support
from tests.support.certs import make_certs
from tests.support.relay import relay_before
from tests.support.waiting import until
from yrnode.config.certificates import read_relay_certificate
from yrnode.programs.relay.program import build_command

OPEN_FILES = 500
ANONYMOUS = 100
RESERVE = 20
"""The limits that follow from these open files."""
HEALTH = b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n"


class TlsClients:
    def __init__(self, port, tls, resources):
        self._port = port
        self._tls = tls
        self._resources = resources

    def connect(self, count):
        """Return connections that have not begun their handshakes."""
        address = "127.0.0.1", self._port
        return [self._resources.enter_context(socket.create_connection(address)) for _ in range(count)]

    async def request_health(self, connection):
        """Shake hands, and return the status. The connection stays open."""
        client = RawClient(*await asyncio.open_connection(sock=connection, ssl=self._tls, server_hostname=""))
        self._resources.callback(client.abort)
        await client.send(HEALTH)
        return int((await client.read_head()).split()[1])

    async def assert_serves_a_new_client(self):
        """Connections are accepted in order, so the relay then has all earlier ones."""
        assert await self.request_health(*self.connect(1)) == 200


async def answer(_):
    return web.json_response({})


@pytest.fixture
async def clients(tmp_path, monkeypatch):
    patch = f"resource.setrlimit(resource.RLIMIT_NOFILE, ({OPEN_FILES}, {OPEN_FILES}))"
    command = [sys.executable, "-c", PATCHED_RELAY, patch]
    monkeypatch.setattr(relay_support, "build_command", lambda settings: [*command, *build_command(settings)[-2:]])
    certs = make_certs(tmp_path)
    tls = ssl.create_default_context(cafile=certs.ca)
    tls.check_hostname = False
    async with contextlib.AsyncExitStack() as resources:
        relay = await resources.enter_async_context(relay_before(answer, has_tls=True, processes=1))
        certificate = read_relay_certificate(certs.cert("server"), certs.key("server"))
        await relay.publish(access=create_rules(), certificate=certificate)
        yield TlsClients(relay.settings.port, tls, resources)


def count_open(connections):
    def is_open(connection):
        try:
            return bool(connection.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK))
        except BlockingIOError:
            return True

    return sum(map(is_open, connections))


async def test_a_burst_of_slow_clients_is_served(clients):
    slow = clients.connect(ANONYMOUS - 1)
    await clients.assert_serves_a_new_client()
    assert await asyncio.gather(*map(clients.request_health, slow)) == [200] * len(slow)


@pytest.mark.parametrize("established", [0, ANONYMOUS])
async def test_the_oldest_handshakes_give_way_at_the_limit(clients, established):
    for _ in range(established):
        await clients.assert_serves_a_new_client()
    room = ANONYMOUS + RESERVE - established
    silent = clients.connect(2 * room)
    await clients.assert_serves_a_new_client()
    # The new client has taken the place of one.
    await until(lambda: count_open(silent) == room - 1, report=lambda: count_open(silent))
    assert count_open(silent[-(room - 1) :]) == room - 1
