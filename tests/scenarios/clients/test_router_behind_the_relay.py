"""The operator's own router runs behind the relay, and each part of that path fails or is changed."""

import json
import os
import signal

import pytest

from tests.scenarios.clients.serving_node import SHORT, is_whole, serving
from tests.support.cluster_file import address
from tests.support.relay import read_stream
from tests.support.relay_processes import have_ended, killing_successors, list_relay_processes
from tests.support.relayed_node import COMMAND, FAKE
from tests.support.revisions import SHORT_TRAFFIC_CHECK, read_file
from tests.support.shared_stack import shared_stack
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
REQUEST = {"model": "tiny", "prompt": "a secret prompt", "max_tokens": 100}
WEIGHTS_HEADER = b"\x02" + bytes(7) + b"{}"


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    model = tmp_path_factory.mktemp("model")
    (model / "config.json").write_text('{"model_type": "demo"}')
    (model / "model.safetensors").write_bytes(WEIGHTS_HEADER + b"old" * 100)
    return model / "model.safetensors"


@shared_stack
def node(weights):
    group = {"model": str(weights.parent), "args": {**FAKE["args"], "served-model-name": "tiny"}}
    with serving({"serve": group}, COMMAND, relay={"processes": 2}) as node:
        yield node


def kill_at(node, count, component="rank/serve/0"):
    return lambda events: events == count and os.kill(node.pids()[component], signal.SIGKILL)


async def assert_that_the_records_are_shown(node, http, earlier_streams):
    """The histograms count from the start of the relay, and the rates come from its access log."""

    def read_traffic():
        return json.loads(node.get("/traffic")[1])

    await read_stream(http, node.url, {**REQUEST, "max_tokens": 10})
    await read_stream(http, node.url, {**REQUEST, "prompt": 1}, headers={"X-Request-Id": "invalid"})
    node.wait("the failed request", lambda: [each["id"] for each in read_traffic()["failed_requests"]] == ["invalid"])
    assert read_traffic()["clients"]["requests_per_s"] > 0
    series = 'yrnode_relay_ttft_seconds_count{api="/v1/completions",model="tiny",node="n0"}'
    node.wait("the histogram", lambda: f"{series} {earlier_streams + 1}.0" in node.get("/metrics")[1])


@pytest.mark.usefixtures("unused_stack")
async def test_a_stream_survives_its_rank_its_router_and_the_daemon(node, http):
    assert node.get_proof("serve") == "an interrupted test stream was resumed"
    url, relay = node.url, node.pids()["relay"]
    whole = await read_stream(http, url, REQUEST)
    assert whole.usage[1] == 100
    # Two kills before a stream has proved itself convict nothing.
    assert await read_stream(http, url, REQUEST, lambda n: kill_at(node, 2)(n) or kill_at(node, 7)(n)) == whole
    assert await read_stream(http, url, REQUEST, kill_at(node, 30, "router")) == whole
    assert await read_stream(http, url, REQUEST, lambda count: count == 5 and node.kill()) == whole
    node.start()
    node.wait_for_state()
    expected = {"answered": 4, "delayed": 0, "resumed": 2, "refused": 0, "lost": 0, "waiting": 0, "queued": 0}
    node.wait("the counts", lambda: node.read_counts() == expected)
    assert node.pids()["relay"] == relay
    assert json.loads(node.get("/availability")[1])["relays"] == {"n0": expected}
    assert 'yrnode_relay_requests_total{node="n0",outcome="resumed"} 2.0' in node.get("/metrics")[1]
    await assert_that_the_records_are_shown(node, http, earlier_streams=4)
    assert not [path for path in node.dir.rglob("*") if path.is_file() and b"secret prompt" in path.read_bytes()]


async def test_a_rollout_of_the_relay_keeps_a_stream_and_a_failed_successor_changes_nothing(node, http):
    async def list_gaps():
        return json.loads(await node.call("requests", "-o", "json"))["gaps"]

    earlier, gaps = list_relay_processes(node, "relay"), await list_gaps()
    # The earlier relay would wait for further requests on a kept connection.
    stream = await node.begin_stream(http, headers={"Connection": "close"})
    await node.roll_out({"router.relay.processes": 1})
    assert len(list_relay_processes(node, "relay")) == 1 + 1
    assert is_whole(await stream)
    await until(lambda: have_ended(earlier))
    # The counts begin again with the successor.
    node.wait("its count", lambda: node.read_counts()["answered"] == 1)
    assert node.read_counts()["resumed"] == 0

    pids = node.pids()
    stream = await node.begin_stream(http, headers={"Connection": "close"})
    with killing_successors(node):
        output = await node.call("restart", "relay", "--yes", code=1)
        assert "killed by SIGKILL; the previous relay keeps serving" in output
        assert "the previous relay keeps serving" in await node.roll_out({"router.relay.processes": 2}, code=1)
    assert is_whole(await stream)
    assert node.pids() == pids
    assert await list_gaps() == gaps
    assert is_whole(await read_stream(http, node.url, SHORT, headers={"Connection": "close"}), SHORT)
    await node.call("rollout", "router", SHORT_TRAFFIC_CHECK, "--yes")
    assert len(list_relay_processes(node, "relay")) == 1 + 2


def test_a_dead_relay_is_an_incident_and_restarts_alone(node):
    node.wait("no incident", lambda: not node.status()["incidents"])
    before, closed = node.pids(), len(node.find_events("incident-closed"))
    os.kill(before["relay"], signal.SIGKILL)
    node.wait("the end of the incident", lambda: len(node.find_events("incident-closed")) > closed)
    node.wait_for_state()
    assert [name for name, pid in node.pids().items() if pid != before[name]] == ["relay"]


async def test_the_relay_stops_and_starts_with_the_router(node):
    await node.call("stop", "router", "--yes")
    node.wait("its stop", lambda: node.component("relay")["state"] == "stopped")
    await node.call("start", "router", "--yes")
    node.wait_for_state()


async def test_new_weights_end_a_stream_with_an_error(node, http, weights):
    weights.write_bytes(WEIGHTS_HEADER + b"new" * 100)
    answer = await read_stream(http, node.url, REQUEST, kill_at(node, 20))
    assert answer.error["message"] == "the stream cannot continue: the model's weights have changed"


async def test_the_relay_leaves_before_the_group_changes_and_returns_after_it(node):
    async def list_steps(changes):
        return [step["target"] for step in json.loads(await node.roll_out(changes, "-o", "json"))["steps"]]

    router = read_file(node)["router"]
    python, script, _, *ranks = router["argv"]
    alone = [python, script, str(router["port"]), *ranks]
    changes = {"router.relay": False, "router.argv": alone, "router.env.LISTEN_HOST": address(0)}
    assert await list_steps(changes) == ["router", "serve"]
    assert "relay" not in node.status()["components"]
    assert await list_steps({"router": router}) == ["serve", "router"]
    node.wait_for_state()


@pytest.mark.usefixtures("ruined_stack")
async def test_a_rank_without_resumption_serves_and_the_status_reports_it(node, http):
    next(node.dir.rglob("resumption.json")).with_suffix(".off").write_text("a server has died in it")
    os.kill(node.pids()["rank/serve/0"], signal.SIGKILL)
    node.wait_for_state("not-serving")
    node.wait_for_state()
    node.wait("the problem", lambda: "serves without resumption: a server has died" in node.cli("status").stdout)
    assert (await read_stream(http, node.url, {**REQUEST, "max_tokens": 10})).parts["finish"] == "length"
    assert (await read_stream(http, node.url, REQUEST, kill_at(node, 20))).error["code"] == "stream_lost"
    assert node.stop() == 0
    assert node.left() == []
