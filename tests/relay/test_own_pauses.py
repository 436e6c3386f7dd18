"""The relay's timers measure the silence of others, and not its own pauses."""

import asyncio
import contextlib
import os
import signal
import socket

from tests.relay.test_relay import WHOLE, count_up
from tests.relay.test_retries import relay_before_ranks
from tests.support.relay import relay_before
from tests.support.waiting import until

MAX_WAIT_S = 3


@contextlib.contextmanager
def pause(relay):
    os.killpg(relay.process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(relay.process.pid, signal.SIGCONT)


async def test_a_pause_does_not_use_up_the_wait_for_a_rank():
    async def is_waiting():
        return (await relay.read_counts()).waiting

    async with relay_before_ranks(count_up, max_wait=MAX_WAIT_S) as relay:
        serving = dict(relay.state)
        await relay.publish(groups=[], backends=[], is_complete=False)
        answer = relay.stream()
        await until(is_waiting)
        with pause(relay):
            await asyncio.sleep(MAX_WAIT_S + 1)
        await relay.publish(**serving)
        assert (await answer).parts == WHOLE


async def test_a_silent_port_still_times_out():
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, contextlib.ExitStack() as clients:
        # With a full backlog, the kernel drops further requests for a connection.
        for _ in range(3):
            client = clients.enter_context(socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            client.connect_ex(server.getsockname())
        async with relay_before(count_up, router_url=f"http://127.0.0.1:{server.getsockname()[1]}") as relay:
            answer = await relay.http.post(f"{relay.url}/v1/load_lora_adapter")
            assert (await answer.json())["error"]["code"] == "router_unavailable"
