"""The proxy of these tests injects only the fault that was asked for."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from tests.support.etcd import free_port
from tests.support.proxy import proxy_to
from tests.support.waiting import scale


@pytest.mark.parametrize("loop_steps", range(8))
async def test_a_cut_closes_a_connection_at_every_stage_of_its_acceptance(loop_steps):
    async with proxy_to(f"http://127.0.0.1:{free_port()}") as proxy:
        proxy.hold()
        with socket.create_connection(("127.0.0.1", urlsplit(proxy.url).port)) as client:
            client.setblocking(False)
            for _ in range(loop_steps):
                await asyncio.sleep(0)
            await proxy.cut()
            with suppress(ConnectionResetError):
                assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), scale(10)) == b""
