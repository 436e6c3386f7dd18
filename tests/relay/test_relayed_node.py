"""The relay as a component of a node, in front of the fake vLLM."""

import asyncio
import contextlib
import json
import os
import signal

import pytest

from tests.support.cluster_file import address
from tests.support.commands import call_yrnode
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import COMMAND, FAKE, relayed, send_poison_among_streams
from tests.support.revisions import SHORT_TRAFFIC_CHECK, change_file, read_file
from tests.support.routed_node import FAKE_PROXY
from tests.support.waiting import until

pytestmark = pytest.mark.long
REQUEST = {"model": "tiny", "prompt": "a secret prompt", "max_tokens": 100}
REPLICAS = {"blue": FAKE, "green": FAKE}
PROXY = {"script": str(FAKE_PROXY)}
WEIGHTS_HEADER = b"\x02" + bytes(7) + b"{}"


def kill_at(node, count, component="rank/serve/0"):
    return lambda events: events == count and os.kill(node.pids()[component], signal.SIGKILL)


async def run_cli(node, *words):
    done = await asyncio.to_thread(call_yrnode, *words, "--config", node.config, "--node", node.name)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def change(node, changes, *options):
    change_file(node, changes)
    print(await run_cli(node, "apply", str(node.config), "--yes"))
    return json.loads(await run_cli(node, "rollout", *options, SHORT_TRAFFIC_CHECK, "--yes", "-o", "json"))["steps"]


@contextlib.asynccontextmanager
async def losing_nothing(node):
    """Four clients send one request after another on their connections."""
    url = node.url
    answers = []

    async def repeat(number):
        while not done.is_set():
            answers.append(await read_stream(http, url, {**REQUEST, "max_tokens": 20 + 3 * number}))

    done = asyncio.Event()
    async with open_client() as http:
        clients = asyncio.gather(*map(repeat, range(4)))
        try:
            await until(lambda: answers)
            yield
        finally:
            done.set()
            await clients
    assert [answer for answer in answers if answer.error or answer.parts["finish"] != "length"] == []


async def assert_that_the_records_are_shown(node, earlier_streams):
    """The histograms count from the start of the relay, and the rates come from its access log."""

    def read_traffic():
        return json.loads(node.get("/traffic")[1])

    async with open_client() as http:
        await read_stream(http, node.url, REQUEST)
        await read_stream(http, node.url, {**REQUEST, "prompt": 1}, headers={"X-Request-Id": "invalid"})
    node.wait("the failed request", lambda: [each["id"] for each in read_traffic()["failed_requests"]] == ["invalid"])
    assert read_traffic()["clients"]["requests_per_s"] > 0
    series = 'yrnode_relay_ttft_seconds_count{api="/v1/completions",model="tiny",node="n0"}'
    assert f"{series} {earlier_streams + 1}.0" in node.get("/metrics")[1]


async def test_a_stream_survives_its_rank_its_router_and_the_daemon():
    with relayed({"serve": FAKE}, COMMAND, relay={"processes": 2}) as node:
        node.wait_for_state()
        assert node.get_proof("serve") == "an interrupted test stream was resumed"
        url, relay = node.url, node.pids()["relay"]
        async with open_client() as http:
            whole = await read_stream(http, url, REQUEST)
            assert whole.usage[1] == 100
            # Two kills before a stream has proved itself convict nothing.
            assert (
                await read_stream(http, url, REQUEST, lambda n: kill_at(node, 2)(n) or kill_at(node, 7)(n)) == whole
            )
            assert await read_stream(http, url, REQUEST, kill_at(node, 30, "router")) == whole
            assert await read_stream(http, url, REQUEST, lambda count: count == 5 and node.kill()) == whole
        node.start()
        node.wait_for_state()
        expected = {"answered": 4, "delayed": 0, "resumed": 2, "refused": 0, "lost": 0, "waiting": 0, "queued": 0}
        node.wait("the counts", lambda: node.read_counts() == expected)
        assert node.pids()["relay"] == relay
        assert json.loads(node.get("/availability")[1])["relays"] == {"n0": expected}
        assert 'yrnode_relay_requests_total{node="n0",outcome="resumed"} 2.0' in node.get("/metrics")[1]
        await assert_that_the_records_are_shown(node, earlier_streams=4)
        assert not [path for path in node.dir.rglob("*") if path.is_file() and b"secret prompt" in path.read_bytes()]
        assert node.stop() == 0
        assert node.left() == []


async def test_a_poison_request_crashes_two_engines(tmp_path):
    """The replicas restart slowly, so that both are down for a while."""
    group = {**FAKE, "args": {**FAKE["args"], "fake-faults": tmp_path}}
    with relayed({"blue": group, "green": group}, relay={"processes": 2}) as node:
        node.wait_for_state()
        (tmp_path / "0.engine-start").write_text("lasting hang 15")
        await send_poison_among_streams(node, {**REQUEST, "prompt": "[fake:crash]"}, REQUEST)


async def test_planned_work_and_a_proxy_that_is_never_idle():
    with relayed(REPLICAS, {**PROXY, "env": {"A": "1"}}) as node:
        node.wait_for_state()
        before = node.pids()
        async with losing_nothing(node):
            steps = await change(node, {"router.env.A": "2"})
            assert [(step["target"], step["has_outage"]) for step in steps] == [("router", False)]
            assert [name for name, pid in node.pids().items() if pid != before[name]] == ["router"]
            await asyncio.to_thread(node.wait_for_state)
            os.kill(before["rank/blue/0"], signal.SIGKILL)
            await until(lambda: node.status()["groups"]["blue"]["generation"] == 2)
            await asyncio.to_thread(node.wait_for_state, seconds=120)
        await run_cli(node, "stop", "router", "--yes")
        node.wait("its stop", lambda: node.component("relay")["state"] == "stopped")
        await run_cli(node, "start", "router", "--yes")
        node.wait_for_state()


async def test_the_relay_of_a_command_leaves_before_the_groups_change_and_returns_after_them():
    with relayed(REPLICAS, COMMAND) as node:
        node.wait_for_state()
        router = read_file(node)["router"]
        python, script, _, *ranks = router["argv"]
        alone = [python, script, str(router["port"]), *ranks]
        steps = await change(
            node, {"router.relay": False, "router.argv": alone, "router.env.LISTEN_HOST": address(0)}
        )
        assert [step["target"] for step in steps] == ["router", "blue", "green"]
        assert "relay" not in node.status()["components"]
        steps = await change(node, {"router": router})
        assert [step["target"] for step in steps] == ["blue", "green", "router"]
        node.wait_for_state()


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    model = tmp_path_factory.mktemp("model")
    (model / "config.json").write_text('{"model_type": "demo"}')
    (model / "model.safetensors").write_bytes(WEIGHTS_HEADER + b"old" * 100)
    return model / "model.safetensors"


@pytest.fixture(scope="module")
def node(weights):
    """The tests share it, in their order."""
    group = {"model": str(weights.parent), "args": {**FAKE["args"], "served-model-name": "tiny"}}
    with relayed({"serve": group}, COMMAND, restarts={"group_max_delay": "1s"}) as found:
        yield found


def test_a_dead_relay_is_an_incident_and_restarts_alone(node):
    node.wait_for_state()
    before = node.pids()
    os.kill(before["relay"], signal.SIGKILL)
    node.wait("the end of the incident", lambda: node.find_events("incident-closed"))
    node.wait_for_state()
    assert [name for name, pid in node.pids().items() if pid != before[name]] == ["relay"]


async def test_new_weights_end_a_stream_with_an_error(node, weights):
    node.wait_for_state()
    weights.write_bytes(WEIGHTS_HEADER + b"new" * 100)
    async with open_client() as http:
        answer = await read_stream(http, node.url, REQUEST, kill_at(node, 20))
    assert answer.error["message"] == "the stream cannot continue: the model's weights have changed"


async def test_a_rank_without_resumption_serves_and_the_status_says_so(node):
    node.wait_for_state()
    next(node.dir.rglob("resumption.json")).with_suffix(".off").write_text("a server has died in it")
    os.kill(node.pids()["rank/serve/0"], signal.SIGKILL)
    node.wait_for_state("not-serving")
    node.wait_for_state()
    node.wait("the problem", lambda: "serves without resumption: a server has died" in node.cli("status").stdout)
    async with open_client() as http:
        assert (await read_stream(http, node.url, REQUEST)).parts["finish"] == "length"
        assert (await read_stream(http, node.url, REQUEST, kill_at(node, 20))).error["code"] == "stream_lost"
