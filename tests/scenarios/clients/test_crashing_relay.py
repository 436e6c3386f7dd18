"""A node's only relay, or one of its processes, is killed or frozen while clients use it."""

import asyncio
import contextlib
import json
import os
import signal
import socket
from urllib.parse import urlsplit

import pytest

from tests.scenarios.clients.serving_node import GROUP, SHORT, is_whole, serving
from tests.support.relay import open_client, read_stream
from tests.support.relay_processes import have_ended, killing_successors, list_relay_processes
from tests.support.sdk_clients import KEY
from tests.support.shared_stack import shared_stack
from tests.support.waiting import scale, until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
PROCESSES = 4
WITH_KEY = {"headers": {"Authorization": f"Bearer {KEY}"}}


@shared_stack
def node():
    with serving({"blue": {**GROUP, "env": {"VLLM_API_KEY": KEY}}}, relay={"processes": PROCESSES}) as node:
        yield node


def is_refused(url):
    address = urlsplit(url)
    with (
        contextlib.suppress(ConnectionRefusedError),
        socket.create_connection((address.hostname, address.port), scale(5)),
    ):
        return False
    return True


async def assert_serves(url):
    """The request has a connection of its own."""
    async with open_client() as http:
        assert is_whole(await read_stream(http, url, SHORT, **WITH_KEY), SHORT)


@pytest.mark.usefixtures("unused_stack")
async def test_a_crashed_process_is_replaced_alone_even_without_the_daemon(node):
    url = node.url
    first, victim, *others = list_relay_processes(node)
    for _ in range(8):
        await assert_serves(url)
    node.wait("the counts", lambda: node.read_counts()["answered"] == 8)
    async with open_client() as http:
        streams = [await node.begin_stream(http, **WITH_KEY) for _ in range(16)]
        own = sum(each.laddr.port == urlsplit(url).port and bool(each.raddr) for each in victim.net_connections())
        assert 0 < own < len(streams)
        victim.kill()
        answers = await asyncio.gather(*streams, return_exceptions=True)
    lost = sum(isinstance(answer, Exception) or not is_whole(answer) for answer in answers)
    assert 0 < lost <= own
    node.wait_for_event("router", "process-replaced")
    node.wait("the counts", lambda: node.read_counts()["answered"] == 8 + len(streams) - lost)
    node.wait("the lost ones", lambda: node.read_counts()["lost"] == lost)
    [gap] = json.loads(node.get("/traffic")[1])["gaps"]
    assert (node.status()["service"]["state"], gap["cause"], gap["requests"]) == ("serving", "crash", lost)
    assert f'yrnode_relay_gap_requests{{cause="crash",node="n0"}} {lost}.0' in node.get("/metrics")[1]
    node.wait("the incident", lambda: f"(lost requests: {lost})" in node.cli("incidents").stdout)
    node.wait("the records", lambda: node.cli("requests").stdout.count("relay_crashed") >= lost)
    assert node.pids()["router"] == first.pid
    assert not have_ended(others[:1])

    node.kill()
    for process in first.children():
        process.kill()
    await assert_serves(url)
    async with open_client() as http:
        assert (await read_stream(http, url, SHORT)).status == 401
    node.start()


async def test_a_terminated_process_is_replaced_and_a_frozen_one_blocks_no_restart(node):
    replacements = len(node.find_events("process-replaced"))
    list_relay_processes(node)[1].terminate()
    node.wait("the replacement", lambda: len(node.find_events("process-replaced")) > replacements)
    assert len(list(node.dir.rglob("router/*/[0-9].sock"))) == PROCESSES
    first, frozen, *others = list_relay_processes(node)
    frozen.suspend()
    try:
        await node.call("restart", "router", "--yes")
        await until(lambda: have_ended(others))
    finally:
        # The first process would do that after `HUNG_S`, as tests/relay/test_busy_relay.py shows.
        frozen.kill()
    await until(lambda: have_ended([first]))


async def test_connections_wait_for_a_killed_relay_but_not_for_one_that_does_not_return(node):
    url = node.url
    first, *others = list_relay_processes(node)
    async with open_client() as http:
        stream = await node.begin_stream(http, **WITH_KEY)
        first.kill()
        assert is_whole(await stream)
        await until(lambda: have_ended(others))

    node.wait_for_state()
    killed = list_relay_processes(node)
    os.killpg(killed[0].pid, signal.SIGKILL)
    await until(lambda: have_ended(killed))
    await assert_serves(url)

    node.wait_for_state()
    with killing_successors(node):
        await asyncio.sleep(0)
        os.killpg(node.pids()["router"], signal.SIGKILL)
        await until(lambda: is_refused(url))
    node.wait_for_state()
    await node.call("restart", "router", "--yes")
    await node.call("stop", "router", "--yes")
    node.wait("its stop", lambda: node.component("router")["state"] == "stopped")
    assert is_refused(url)
    await node.call("start", "router", "--yes")
