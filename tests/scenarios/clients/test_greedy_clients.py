"""One client takes all seats of the only replica."""

import asyncio
import json

import aiohttp
import pytest

from tests.relay.test_fair_queue import FLOOD
from tests.scenarios.clients.serving_node import SHORT, is_whole, serving
from tests.support.relay import read_stream
from tests.support.relayed_node import FAKE
from tests.support.shared_stack import shared_stack
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.node.routing.relay_link.LONG_WAIT_S": 3.0})]


@shared_stack
def node():
    with serving({"blue": {**FAKE, "args": {**FAKE["args"], "max-num-seqs": 2}}}) as node:
        yield node


@pytest.fixture
async def greedy():
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(FLOOD, 0))) as http:
        yield http


@pytest.mark.usefixtures("unused_stack")
async def test_the_status_shows_a_flood_and_the_restart_of_the_last_replica_finishes_it(node, greedy):
    async def read_queue():
        traffic = json.loads(await node.call("status", "-o", "json"))["traffic"]
        return traffic if traffic["relays"]["n0"]["queued"] else None

    body = {**SHORT, "max_tokens": 40}
    flood = asyncio.gather(*(read_stream(greedy, node.url, body) for _ in range(12)))
    traffic = await until(read_queue)
    assert traffic["clients"]["waiting"] >= traffic["relays"]["n0"]["queued"]
    assert traffic["busiest_client"]["client"] == FLOOD
    assert FLOOD in await node.call("status")
    assert not any(FLOOD in node.get(path)[1] for path in ("/status?traffic=1", "/traffic", "/metrics"))
    await node.call("restart", "blue", "--drain", "5m", "--yes")
    assert all(is_whole(stream, body) for stream in await flood)
    counts = node.read_counts()
    assert (counts["delayed"], counts["resumed"]) == (0, 0)
    node.wait("the restart", lambda: node.component("rank/blue/0")["generation"] == 2)


async def test_the_status_names_the_client_of_endless_streams_and_the_command_ends_them(node, greedy):
    async def run(*words, code=0):
        return await node.call("requests", *words, "--yes", code=code)

    async def list_open():
        return json.loads(await run("--open", "-o", "json"))["open"]

    async def have_tokens():
        return sum(bool(each["completion_tokens"]) for each in await list_open()) >= 2

    def send(name):
        body = {**SHORT, "prompt": name, "max_tokens": 4000}
        return asyncio.create_task(read_stream(greedy, node.url, body, headers={"X-Request-Id": name}))

    def names_the_client():
        return f"client {FLOOD} holds most" in str(node.status()["problems"])

    node.wait("no such problem", lambda: not names_the_client())
    pids = node.pids()
    streams = [send(f"endless-{number}") for number in range(5)]
    await until(have_tokens)
    oldest = (await list_open())[0]
    assert (oldest["stage"], oldest["attempts"][0]["rank"]) == ("streaming", "rank/blue/0")
    assert (oldest["node"], oldest["address"]) == ("n0", FLOOD)
    assert "still open, streaming" in await run(oldest["id"])
    assert "still open: 5" in await run()
    await until(names_the_client)

    assert "needs an ID" in await run("--cancel", code=2)
    assert "cancelled requests: 1" in await run("--cancel", oldest["id"])
    assert "is not open" in await run("--cancel", oldest["id"], code=1)
    assert "cancelled requests: 4" in await run("--cancel", "--client", FLOOD)
    assert {each.error["code"] for each in await asyncio.gather(*streams)} == {"request_cancelled"}
    # The access log is written in batches.
    node.wait("the record", lambda: "422 request_cancelled" in node.cli("requests", oldest["id"]).stdout)
    assert is_whole(await read_stream(greedy, node.url, SHORT), SHORT)
    assert node.pids() == pids
