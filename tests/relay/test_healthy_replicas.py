"""Traffic and settings that look like a faulty replica blame none. Each scenario has a model of its own."""

import asyncio
import time
from collections import Counter
from itertools import count

import pytest

from tests.support.false_alarms import HEALTHY_S
from tests.support.relay import open_client, read_stream
from tests.support.routed_node import routed_file, running

DURATION_S = HEALTHY_S or 40
SPEED = {"fake-token-time": 0.02, "fake-prefill-rate": 4000}
TOOL_FLAGS = {"enable-auto-tool-choice": True, "tool-call-parser": "hermes"}
TOOLS = [{"type": "function", "function": {"name": "read_file", "parameters": {"type": "object"}}}]
GROUPS = {
    "invalid-a": {"served-model-name": "invalid"},
    "invalid-b": {"served-model-name": "invalid"},
    "long-a": {"served-model-name": "long"},
    "long-b": {"served-model-name": "long"},
    "small": {"served-model-name": "mixed", "max-num-seqs": 2, "max-model-len": 512},
    "large": {"served-model-name": "mixed", "max-num-seqs": 64, **TOOL_FLAGS},
}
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


@pytest.mark.long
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
