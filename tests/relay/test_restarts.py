"""A node's only relay restarts under load: at full size, with pauses, and in front of vllm-router."""

import asyncio
import contextlib
import os
import random
import signal

import psutil
import pytest

from tests.support.certs import make_certs
from tests.support.relay_processes import have_ended, list_relay_processes
from tests.support.relayed_node import FAKE, relayed
from tests.support.restart_load import restart_under_load
from tests.support.sdk_clients import KEY

pytestmark = pytest.mark.long
GROUP = {**FAKE, "args": {**FAKE["args"], "max-num-seqs": 256}}


@pytest.mark.parametrize(
    ("restarts", "streams", "tokens", "rate"),
    [
        pytest.param(10, 50, 600, 20, marks=[pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(900)]),
    ],
    ids=["full"],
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
