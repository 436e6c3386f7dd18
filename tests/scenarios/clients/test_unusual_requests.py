"""Requests crash an engine, get stuck in it, or only look like the fault of a replica."""

import asyncio
import json
import time
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.scenarios.clients.serving_node import serving
from tests.support.chat_traffic import TOOL_FLAGS, TOOLS
from tests.support.false_alarms import HEALTHY_S
from tests.support.node import open_url
from tests.support.relay import open_client, read_stream
from tests.support.relayed_node import FAKE, send_poison_among_streams
from tests.support.routed_node import routed_file, running
from tests.support.waiting import scale, scale_timeout
from yrnode.policy.routing.poor_responses import COMPARISON_PERIOD_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
DURATION_S = HEALTHY_S or 3 * COMPARISON_PERIOD_S
SPEED = {"fake-token-time": 0.02, "fake-prefill-rate": 4000}
GROUPS = {
    "invalid-a": {"served-model-name": "invalid"},
    "invalid-b": {"served-model-name": "invalid"},
    "long-a": {"served-model-name": "long"},
    "long-b": {"served-model-name": "long"},
    "small": {"served-model-name": "mixed", "max-num-seqs": 2, "max-model-len": 512},
    "large": {"served-model-name": "mixed", "max-num-seqs": 64, **TOOL_FLAGS},
}
"""Each kind of harmless traffic has a model of its own."""
_NUMBERS = count()


def create_chat(model, words=10, *, conversation="", **fields):
    """A chat that no rank has cached. Those of one `conversation` go to the same rank."""
    text = " ".join([str(next(_NUMBERS))] * words)
    earlier = [{"role": "user", "content": conversation}, {"role": "assistant", "content": "yes"}]
    messages = [*(earlier if conversation else ()), {"role": "user", "content": text}]
    return {"model": model, "messages": messages, "max_tokens": 16, "ignore_eos": True, **fields}


CLIENTS = {
    "invalid and sticky": (lambda: create_chat("invalid", conversation="a", max_tokens=10**6), 0.02, 400),
    "beside it": (lambda: create_chat("invalid"), 0.1, 200),
    "long and sticky": (lambda: create_chat("long", 4000, conversation="b"), 0.1, 200),
    "short": (lambda: create_chat("long"), 0.1, 200),
    "plain": (lambda: create_chat("mixed"), 0.1, 200),
    "too long for one": (lambda: create_chat("mixed", 1000), 0.1, 200),
    "with tools": (lambda: create_chat("mixed", tools=TOOLS), 0.1, 200),
}
"""By name: the body of each request, the pause after it in seconds, and its status."""


async def run_clients(url, ends_at):
    statuses = Counter()

    async def run_client(name, create_body, pause_s):
        while time.monotonic() < ends_at:
            response = await read_stream(http, url, create_body())
            statuses[name, response.status] += 1
            await asyncio.sleep(pause_s)

    async with open_client() as http:
        await asyncio.gather(*(run_client(name, create, pause_s) for name, (create, pause_s, _) in CLIENTS.items()))
    return statuses


@pytest.mark.timeout(300 + DURATION_S)
def test_invalid_requests_long_prompts_and_different_settings_blame_no_replica():
    groups = {name: {"args": SPEED | args} for name, args in GROUPS.items()}
    with running(routed_file(groups, {"kind": "relay", "groups": list(groups)})) as node:
        node.wait("SERVING", lambda: node.status()["service"]["state"] == "serving")
        pids, earlier_events = node.pids(), len(node.events())
        statuses = asyncio.run(run_clients(node.router, time.monotonic() + DURATION_S))
        print(statuses, node.cli("status").stdout, sep="\n")
        status = node.status()
        assert set(statuses) == {(name, expected) for name, (_, _, expected) in CLIENTS.items()}
        # A replica is avoided only with a problem, and each problem has this event.
        assert [event for event in node.events()[earlier_events:] if event["type"] == "check-failed"] == []
        assert (status["problems"], node.pids()) == ([], pids)
    notices = [each["values"] for each in status["config"]["notices"] if each["kind"] == "rejecting-settings"]
    assert [(each["target"], each["settings"]) for each in notices] == [
        ("small", "enable-auto-tool-choice, tool-call-parser"),
        ("small", "max-model-len"),
    ]


async def test_a_poison_request_crashes_two_engines(tmp_path):
    """The replicas restart slowly, so that both are down for a while."""
    request = {"model": "tiny", "prompt": "a", "max_tokens": 100}
    group = {**FAKE, "args": {**FAKE["args"], "fake-faults": tmp_path}}
    with serving({"blue": group, "green": group}, relay={"processes": 2}) as node:
        node.wait_for_state()
        (tmp_path / "0.engine-start").write_text("lasting hang 15")
        await send_poison_among_streams(node, {**request, "prompt": "[fake:crash]"}, request)


def read_text(url, prompt):
    """Return the text of the response, or the error."""
    body = {"model": "demo", "prompt": prompt, "max_tokens": 100, "stream": True}
    headers = {"Content-Type": "application/json", "X-Request-Id": "mine"}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
    try:
        with open_url(request, timeout=scale(120)) as response:
            events = [json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data: {")]
    except urllib.error.HTTPError as error:
        events = [json.load(error)]
    return "".join(event["error"]["code"] if "error" in event else event["choices"][0]["text"] for event in events)


def test_stuck_requests_are_repeated_and_restart_their_group_if_they_are_stuck_again(tmp_path):
    args = {"served-model-name": "demo", "fake-token-time": 0.01, "fake-faults": str(tmp_path)}
    checks = {"rank.progress": {"period": "1s", "stall_timeout": scale_timeout(8)}, "rank.canary": {"period": "1s"}}
    file = routed_file({"blue": {"args": args}}, {"kind": "relay", "groups": ["blue"]}).changed({"checks": checks})
    fault = tmp_path / "0.scheduler"
    prompts = ["one", "two", "three"]
    with ThreadPoolExecutor() as pool, running(file) as node:

        def send(texts):
            return [pool.submit(read_text, node.router, text) for text in texts]

        def read_problems():
            status = node.status()
            assert status["service"]["state"] == "serving", status["problems"]
            return json.dumps(status["problems"])

        def finish_while_serving(streams):
            node.wait("the responses", lambda: read_problems() and all(stream.done() for stream in streams), 90)
            return [stream.result() for stream in streams]

        node.wait("SERVING", lambda: node.status()["service"]["state"] == "serving")
        expected = finish_while_serving(send(prompts))
        pids = node.pids()

        fault.write_text("skip")
        streams = send(prompts)
        named = ("rank/blue/0", "3 requests are admitted, but not computed", "mine")
        node.wait("the problem", lambda: all(text in read_problems() for text in named))
        fault.unlink()
        assert finish_while_serving(streams) == expected
        assert node.pids() == pids

        fault.write_text("skip")
        send(prompts)
        node.wait("the restart", lambda: node.status()["groups"]["blue"]["generation"] == 2, 90)
        assert "also new attempts" in node.get_restart_cause("blue")
