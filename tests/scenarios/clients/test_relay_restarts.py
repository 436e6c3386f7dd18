"""An operator restarts and changes a node's only relay, which has a key and TLS, while clients use it."""

import asyncio
import json
import os
import shutil
import signal
import ssl

import aiohttp
import pytest

from tests.relay.test_apis import BODIES
from tests.relay.test_tls import fetch_certificate
from tests.scenarios.clients.serving_node import GROUP, LONG, SHORT, is_whole, serving
from tests.support.certs import make_certs
from tests.support.relay import read_stream
from tests.support.relay_processes import have_ended, killing_successors, list_relay_processes
from tests.support.restart_load import restart_under_load
from tests.support.revisions import SHORT_TRAFFIC_CHECK
from tests.support.sdk_clients import KEY, stream_during
from tests.support.shared_stack import shared_stack
from tests.support.streams import CHAT, MESSAGES
from tests.support.waiting import scale_timeout, until
from yrnode.relay.server import KEEP_ALIVE_LINGER_S

pytestmark = pytest.mark.long
ENDLESS = {**SHORT, "max_tokens": 20_000}


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    return make_certs(tmp_path_factory.mktemp("certs"))


def install_certificate(certs, name):
    return {
        "cert": shutil.copy(certs.cert(name), certs.cert("installed")),
        "key": shutil.copy(certs.key(name), certs.key("installed")),
    }


@shared_stack
def node(certs):
    (script := certs.dir / "key.sh").write_text(f"export VLLM_API_KEY={KEY}\n")
    relay = {"processes": 2, "tls": install_certificate(certs, "server")}
    with serving({"blue": GROUP, "green": GROUP}, relay=relay, env_from=[script]) as node:
        yield node


def open_client(certs, key=KEY):
    """Its connections do not expire during a test."""
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=certs.ca), keepalive_timeout=600)
    return aiohttp.ClientSession(connector=connector, headers={"Authorization": f"Bearer {key}"})


@pytest.fixture
async def http(certs):
    async with open_client(certs) as client:
        yield client


@pytest.mark.usefixtures("unused_stack")
async def test_a_rollout_keeps_the_streams_and_a_failed_successor_changes_nothing(node, http):
    earlier = list_relay_processes(node)
    stream = await node.begin_stream(http)
    await node.roll_out({"router.relay.processes": 3})
    assert len(list_relay_processes(node)) == 1 + 3
    assert is_whole(await stream)
    await until(lambda: have_ended(earlier))
    # The stream has ended in the earlier relay.
    node.wait("its count", lambda: node.read_counts()["answered"] == 1)
    assert node.read_counts()["resumed"] == 0

    pids = node.pids()
    stream = await node.begin_stream(http)
    with killing_successors(node):
        output = await node.call("restart", "router", "--yes", code=1)
        assert "killed by SIGKILL; the previous relay keeps serving" in output
        assert "the previous relay keeps serving" in await node.roll_out({"router.relay.processes": 2}, code=1)
    assert is_whole(await stream)
    assert node.pids() == pids
    assert json.loads(await node.call("requests", "-o", "json"))["gaps"] == []
    assert is_whole(await read_stream(http, node.url, SHORT), SHORT)
    await node.call("rollout", "router", SHORT_TRAFFIC_CHECK, "--yes")
    assert len(list_relay_processes(node)) == 1 + 2


async def test_the_packages_lose_no_stream_when_both_replicas_are_killed(node, certs):
    def kill_ranks():
        node.wait("answers", lambda: node.read_counts()["answered"] > before["answered"] + 10)
        for name in ("blue", "green"):
            os.kill(node.pids()[f"rank/{name}/0"], signal.SIGKILL)
        node.wait("a resumed stream", lambda: node.read_counts()["resumed"] > before["resumed"])

    assert node.get_proof("blue") == "an interrupted test stream was resumed"
    before = node.wait("the counts", node.read_counts)
    # With streams of different lengths, a kill cannot fall between all of them.
    bodies = {**BODIES, CHAT: {**BODIES[CHAT], "max_tokens": 57}}
    whole = await stream_during(kill_ranks, node.url, certs.ca, bodies)
    assert whole[MESSAGES].parts["text"].startswith(" 4 5 6")


async def test_a_leaving_relay_obeys_a_revocation_and_ends_its_requests_after_the_drain(node, certs):
    async def add_key(name):
        return json.loads(await node.call("keys", "add", name, "--yes", "-o", "json"))["key"]

    async with open_client(certs, await add_key("a")) as of_a, open_client(certs, await add_key("b")) as of_b:
        earlier = list_relay_processes(node)
        endless = await node.begin_stream(of_a, ENDLESS)
        assert is_whole(await read_stream(of_b, node.url, SHORT), SHORT)
        await node.call("restart", "router", "--drain", scale_timeout(10), "--yes")
        assert "removable" not in (await asyncio.to_thread(node.cli, "clean", "--dry-run")).stdout
        assert not have_ended(earlier)
        assert "key a" in await node.call("requests", "--open")
        await node.call("keys", "revoke", "b", "--yes")
        async with of_b.post(f"{node.url}/v1/completions", json=SHORT) as response:
            assert (response.status, response.headers["Connection"]) == (401, "close")
        assert (await endless).error["code"] == "relay_restarted"
        await until(lambda: have_ended(earlier))


async def test_a_replaced_relay_that_was_paused_completes_the_requests_on_its_connections(node, http):
    earlier = list_relay_processes(node)
    assert is_whole(await read_stream(http, node.url, SHORT), SHORT)
    restart = asyncio.create_task(node.call("restart", "router", "--yes"))
    await until(lambda: node.pids()["router"] != earlier[0].pid)
    for process in earlier:
        process.suspend()
    stream = asyncio.create_task(read_stream(http, node.url, LONG))
    await asyncio.sleep(KEEP_ALIVE_LINGER_S + 1)
    for process in earlier:
        process.resume()
    assert is_whole(await stream)
    await restart
    await until(lambda: have_ended(earlier))


async def test_a_bad_certificate_is_reported_and_a_renewed_one_needs_no_restart(node, certs):
    async def serves_with(name):
        async with open_client(certs) as http:
            assert is_whole(await read_stream(http, url, SHORT), SHORT)
        return fetch_certificate(url) == certs.cert(name).read_text()

    url = node.url
    assert url.startswith("https://")
    assert "completion through the router: ok" in node.cli("verify").stdout

    shutil.copy(certs.cert("half"), certs.cert("installed"))
    node.wait("the problem", lambda: "its matching key" in node.component("router")["checks"]["relay"]["detail"])
    assert "its matching key" in node.cli("check").stdout
    killed = node.pids()["router"]
    os.kill(killed, signal.SIGKILL)
    node.wait("a new relay", lambda: node.pids()["router"] not in (None, killed))
    node.wait_for_state()
    assert await serves_with("server")

    pid = node.pids()["router"]
    shutil.copy(certs.key("half"), certs.key("installed"))
    await until(lambda: serves_with("half"))
    assert node.pids()["router"] == pid


@pytest.mark.usefixtures("ruined_stack")
async def test_restarts_lose_no_request_although_a_rank_and_the_daemon_are_killed(node, certs):
    def add_fault(number):
        if number == 0:
            os.kill(node.pids()["rank/blue/0"], signal.SIGKILL)
        elif number == 1:
            node.kill()
            node.start()
        node.wait_for_state()

    began_at = node.events()[-1]["at"]
    records = await restart_under_load(
        node, "router", restarts=3, streams=12, tokens=160, rate=5, ca=certs.ca, after_restart=add_fault
    )
    assert any(len(record["attempts"]) > 1 for record in records)
    assert not [each for each in node.find_events("stopping") if each["target"] == "router" and each["at"] > began_at]
    assert node.stop() == 0
    assert node.left() == []
