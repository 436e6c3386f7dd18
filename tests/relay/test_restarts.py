"""A node's only relay restarts and crashes while clients use it."""

import asyncio
import contextlib
import json
import os
import random
import signal
import socket
from urllib.parse import urlsplit

import psutil
import pytest

from tests.support.certs import make_certs
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import COMMAND, FAKE, relayed
from tests.support.restart_load import restart_under_load
from tests.support.revisions import SHORT_TRAFFIC_CHECK, change_file
from tests.support.sdk_clients import KEY
from tests.support.waiting import until
from yrnode.relay.server import KEEP_ALIVE_LINGER_S

pytestmark = pytest.mark.long
REQUEST = {"model": "tiny", "prompt": "a", "max_tokens": 4, "ignore_eos": True}
LONG = {**REQUEST, "max_tokens": 300}
ENDLESS = {**REQUEST, "max_tokens": 20_000}
GROUP = {**FAKE, "args": {**FAKE["args"], "max-num-seqs": 256}}


async def run_cli(node, *words):
    return await asyncio.to_thread(node.cli, *words, timeout=180)


async def begin_stream(http, node, body=LONG, **options):
    """Return the task that reads a stream, once that has its first events."""
    counts = []
    task = asyncio.create_task(read_stream(http, node.url, body, counts.append, **options))
    await until(lambda: len(counts) > 2 or task.done())
    return task


def is_whole(answer, body=LONG):
    return answer.error is None and answer.usage[1] == body["max_tokens"]


def list_relay_processes(node, name="router"):
    first = psutil.Process(node.pids()[name])
    return [first, *first.children()]


def have_ended(processes):
    return not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in processes)


def connect(url):
    return socket.create_connection((urlsplit(url).hostname, urlsplit(url).port), timeout=5)


def is_refused(url):
    with contextlib.suppress(ConnectionRefusedError), connect(url):
        return False
    return True


@pytest.mark.parametrize(
    ("restarts", "streams", "tokens", "rate"),
    [
        (3, 12, 160, 5),
        pytest.param(10, 50, 600, 20, marks=[pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(900)]),
    ],
    ids=["short", "full"],
)
async def test_restarts_lose_no_request_although_a_rank_and_the_daemon_are_killed(
    restarts, streams, tokens, rate, tmp_path
):
    def add_fault(number):
        if number == 0:
            os.kill(node.pids()["rank/blue/0"], signal.SIGKILL)
        elif number == 1:
            node.kill()
            node.start()
        node.wait_for_state()

    certs = make_certs(tmp_path)
    group = {**GROUP, "env": {"VLLM_API_KEY": KEY}}
    relay = {"processes": 2, "tls": {"cert": certs.cert("server"), "key": certs.key("server")}}
    with relayed({"blue": group, "green": group}, relay=relay) as node:
        node.wait_for_state()
        records = await restart_under_load(node, "router", restarts, streams, tokens, rate, certs.ca, add_fault)
        assert any(len(record["attempts"]) > 1 for record in records)
        assert not [event for event in node.find_events("stopping") if event["target"] == "router"]
        assert node.stop() == 0
        assert node.left() == []


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_restarts_cut_no_request_although_the_relays_are_paused():
    async def pause_at_random():
        draw = random.Random(1)
        for _ in range(1000):
            await asyncio.sleep(draw.uniform(0.5, 4))
            relays.update(await asyncio.to_thread(list_relay_processes, node))
            running = [each for each in relays if not have_ended([each])]
            paused = [each for each in sorted(running, key=lambda each: each.pid) if draw.random() < 0.7]
            send_signal(paused, signal.SIGSTOP)
            try:
                await asyncio.sleep(draw.uniform(0, 8))
            finally:
                send_signal(paused, signal.SIGCONT)

    def send_signal(processes, number):
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    relays = set()
    group = {**GROUP, "env": {"VLLM_API_KEY": KEY}}
    with relayed({"blue": group, "green": group}, relay={"processes": 2}) as node:
        node.wait_for_state()
        pausing = asyncio.create_task(pause_at_random())
        try:
            await restart_under_load(node, "router", restarts=10, streams=20, tokens=200, rate=5)
            assert not pausing.done()
        finally:
            pausing.cancel()
        assert not [event for event in node.find_events("stopping") if event["target"] == "router"]


@pytest.mark.skipif("YRNODE_VLLM_ROUTER" not in os.environ, reason="needs vllm-router")
async def test_a_restart_in_front_of_vllm_router_loses_no_request():
    with relayed({"blue": GROUP, "green": GROUP}, {"kind": "vllm-router"}) as node:
        node.wait_for_state()
        router = node.pids()["router"]
        await restart_under_load(node, "relay", restarts=1, streams=50, tokens=200, rate=20)
        assert node.pids()["router"] == router


@pytest.mark.parametrize(("router", "name"), [(None, "router"), (COMMAND, "relay")], ids=["alone", "with a router"])
async def test_a_rollout_keeps_the_streams_and_a_failed_successor_changes_nothing(router, name):
    async def roll_out(changes):
        change_file(node, changes)
        assert (await run_cli(node, "apply", str(node.config), "--yes")).returncode == 0
        return await run_cli(node, "rollout", SHORT_TRAFFIC_CHECK, "--yes")

    with relayed({"blue": GROUP}, router, relay={"processes": 1}) as node:
        node.wait_for_state()
        async with open_client() as http:
            earlier = list_relay_processes(node, name)
            stream = await begin_stream(http, node)
            done = await roll_out({"router.relay.processes": 3})
            assert done.returncode == 0, done.stdout + done.stderr
            assert len(list_relay_processes(node, name)) == 1 + 3
            assert is_whole(await stream)
            await until(lambda: have_ended(earlier))
            # The stream has ended in the earlier relay, and a router behind that has waited for it.
            node.wait("its count", lambda: node.read_counts()["answered"] == 1)
            assert node.read_counts()["resumed"] == 0

            pids = node.pids()
            stream = await begin_stream(http, node)
            with killing_successors(node):
                done = await run_cli(node, "restart", name, "--yes")
                assert done.returncode == 1
                assert "killed by SIGKILL; the previous relay keeps serving" in done.stderr
                done = await roll_out({"router.relay.processes": 2})
                assert done.returncode == 1
                assert "the previous relay keeps serving" in done.stdout + done.stderr
            assert is_whole(await stream)
            assert node.pids() == pids
            assert json.loads((await run_cli(node, "requests", "-o", "json")).stdout)["gaps"] == []
            assert is_whole(await read_stream(http, node.url, REQUEST), REQUEST)
            assert (await run_cli(node, "rollout", "router", SHORT_TRAFFIC_CHECK, "--yes")).returncode == 0
            assert len(list_relay_processes(node, name)) == 1 + 2


@contextlib.contextmanager
def killing_successors(node):
    """Kill each new first process of the relay during the block, before it can serve."""

    async def watch():
        daemon = psutil.Process(node.process.pid)
        known = set(daemon.children())
        while True:
            for child in set(daemon.children()) - known:
                with contextlib.suppress(psutil.Error):
                    if any("relay/__main__.py" in word for word in child.cmdline()):
                        child.kill()
            await asyncio.sleep(0.02)

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        task.cancel()


async def test_a_leaving_relay_obeys_a_revocation_and_ends_its_requests_after_the_drain():
    with relayed({"blue": {**GROUP, "env": {"VLLM_API_KEY": KEY}}}) as node:
        node.wait_for_state()
        keys = {name: json.loads(node.cli("keys", "add", name, "--yes", "-o", "json").stdout)["key"] for name in "ab"}
        headers = {name: {"Authorization": f"Bearer {key}"} for name, key in keys.items()}
        async with open_client() as http, open_client() as kept:
            earlier = list_relay_processes(node)
            endless = await begin_stream(http, node, ENDLESS, headers=headers["a"])
            assert is_whole(await read_stream(kept, node.url, REQUEST, headers=headers["b"]), REQUEST)
            # This keeps the connection from expiring while the commands run.
            kept.connector._keepalive_timeout = 600
            assert is_whole(await read_stream(kept, node.url, REQUEST, headers=headers["b"]), REQUEST)
            assert (await run_cli(node, "restart", "router", "--drain", "20s", "--yes")).returncode == 0
            assert "removable" not in (await run_cli(node, "clean", "--dry-run")).stdout
            assert "key a" in (await run_cli(node, "requests", "--open")).stdout
            assert (await run_cli(node, "keys", "revoke", "b", "--yes")).returncode == 0
            async with kept.post(f"{node.url}/v1/completions", json=REQUEST, headers=headers["b"]) as response:
                assert (response.status, response.headers["Connection"]) == (401, "close")
            assert (await endless).error["code"] == "relay_restarted"
            await until(lambda: have_ended(earlier))


async def test_a_replaced_relay_that_was_paused_completes_the_requests_on_its_connections():
    with relayed({"blue": GROUP}) as node:
        node.wait_for_state()
        earlier = list_relay_processes(node)
        async with open_client() as kept:
            kept.connector._keepalive_timeout = 600
            assert is_whole(await read_stream(kept, node.url, REQUEST), REQUEST)
            restart = asyncio.create_task(run_cli(node, "restart", "router", "--yes"))
            await until(lambda: node.pids()["router"] != earlier[0].pid)
            for process in earlier:
                process.suspend()
            stream = asyncio.create_task(read_stream(kept, node.url, LONG))
            await asyncio.sleep(KEEP_ALIVE_LINGER_S + 1)
            for process in earlier:
                process.resume()
            assert is_whole(await stream)
            assert (await restart).returncode == 0
        await until(lambda: have_ended(earlier), 60)


async def test_a_frozen_process_of_a_replaced_relay_is_killed_and_a_terminated_one_is_replaced():
    with relayed({"blue": GROUP}, relay={"processes": 2}) as node:
        node.wait_for_state()
        list_relay_processes(node)[1].terminate()
        node.wait_for_event("router", "process-replaced")
        assert len(list(node.dir.rglob("router/*/[01].sock"))) == 2
        earlier = list_relay_processes(node)
        earlier[1].suspend()
        assert (await run_cli(node, "restart", "router", "--yes")).returncode == 0
        await until(lambda: have_ended(earlier), 60)


async def test_a_crashed_process_is_replaced_alone_even_without_the_daemon():
    with relayed({"blue": {**GROUP, "env": {"VLLM_API_KEY": KEY}}}, relay={"processes": 4}) as node:
        node.wait_for_state()
        url, options = node.url, {"headers": {"Authorization": f"Bearer {KEY}"}}
        first, victim, *others = list_relay_processes(node)
        async with open_client() as http:
            for _ in range(8):
                async with open_client() as single:
                    await read_stream(single, url, REQUEST, **options)
            node.wait("the counts", lambda: node.read_counts()["answered"] == 8)
            streams = [await begin_stream(http, node, **options) for _ in range(16)]
            port = urlsplit(url).port
            own = sum(each.laddr.port == port and bool(each.raddr) for each in victim.net_connections())
            assert 0 < own < len(streams)
            victim.kill()
            answers = await asyncio.gather(*streams, return_exceptions=True)
            lost = [answer for answer in answers if isinstance(answer, Exception) or not is_whole(answer)]
            assert 0 < len(lost) <= own
            node.wait_for_event("router", "process-replaced")
            node.wait("the counts", lambda: node.read_counts()["answered"] == 8 + len(streams) - len(lost))
            node.wait("the lost ones", lambda: node.read_counts()["lost"] == len(lost))
            status = json.loads(node.get("/status")[1])
            [gap] = json.loads(node.get("/traffic")[1])["gaps"]
            assert (status["service"]["state"], gap["cause"], gap["requests"]) == ("serving", "crash", len(lost))
            assert f'yrnode_relay_gap_requests{{cause="crash",node="n0"}} {len(lost)}.0' in node.get("/metrics")[1]
            node.wait("the incident", lambda: f"(lost requests: {len(lost)})" in node.cli("incidents").stdout)
            node.wait("the records", lambda: node.cli("requests").stdout.count("relay_crashed") >= len(lost))
            assert node.pids()["router"] == first.pid
            assert not have_ended(others[:1])

        node.kill()
        for process in first.children():
            process.kill()
        async with open_client() as http:
            assert is_whole(await read_stream(http, url, REQUEST, **options), REQUEST)
            assert (await read_stream(http, url, REQUEST)).status == 401


async def test_connections_wait_for_a_killed_relay_but_not_for_one_that_does_not_return():
    with relayed({"blue": GROUP}, relay={"processes": 2}) as node:
        node.wait_for_state()
        url = node.url
        async with open_client() as http:
            first, *others = list_relay_processes(node)
            stream = await begin_stream(http, node)
            first.kill()
            assert is_whole(await stream)
            await until(lambda: have_ended(others))

        node.wait_for_state()
        killed = list_relay_processes(node)
        os.killpg(killed[0].pid, signal.SIGKILL)
        await until(lambda: have_ended(killed))
        async with open_client() as http:
            assert is_whole(await read_stream(http, url, REQUEST), REQUEST)

        node.wait_for_state()
        with killing_successors(node):
            await asyncio.sleep(0)
            os.killpg(node.pids()["router"], signal.SIGKILL)
            await until(lambda: is_refused(url))
        await asyncio.to_thread(node.wait_for_state)
        assert (await run_cli(node, "restart", "router", "--yes")).returncode == 0
        assert (await run_cli(node, "stop", "router", "--yes")).returncode == 0
        node.wait("its stop", lambda: node.component("router")["state"] == "stopped")
        assert is_refused(url)
