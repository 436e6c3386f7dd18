"""A request leaves a path that drops large packets, but stays at a rank that is too busy to read it."""

import asyncio
import ctypes
import socket
import struct

from aiohttp import web

from tests.support.relay import relay_before
from tests.support.waiting import until

SO_ATTACH_FILTER = 26
MAX_PACKET_BYTES = 1500


def drop_large_packets(listener):
    """Let the kernel drop them before TCP sees them, also for the connections that the socket accepts."""
    load_length, jump_if_greater, give_result = 0x80, 0x25, 0x06
    steps = [(load_length, 0, 0, 0), (jump_if_greater, 0, 1, MAX_PACKET_BYTES), (give_result, 0, 0, 0)]
    steps.append((give_result, 0, 0, 0xFFFFFFFF))
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(steps), ctypes.addressof(program)))


def describe(group, url):
    return {"url": url, "group": group, "rank": f"rank/{group}/0"}


async def test_only_an_unacknowledged_request_moves():
    async def respond(request):
        return web.json_response({"size": len(await request.read())})

    async def post(model, size):
        async with relay.http.post(
            f"{relay.url}/v1/completions", json={"model": model, "prompt": "a" * size}
        ) as reply:
            return reply.status

    async def has_attempt(group):
        [report] = await relay.publish()
        return group in report["running"]["groups"]

    # Neither accepts, but the kernel completes their connections, and acknowledges bytes until its buffer is full.
    with socket.create_server(("127.0.0.1", 0)) as lossy, socket.create_server(("127.0.0.1", 0)) as busy:
        drop_large_packets(lossy)
        async with relay_before(respond, router_url="") as relay:
            models = {"lossy": ["m"], "good": ["m"], "busy": ["b"], "idle": ["b"]}
            listeners = {"lossy": lossy, "busy": busy}
            first = [describe(name, f"http://127.0.0.1:{each.getsockname()[1]}") for name, each in listeners.items()]
            others = [describe(name, f"{relay.upstream_url}/{name}") for name in ("good", "idle")]
            await relay.publish(groups=list(models), is_complete=True, models=models, backends=first)
            held = asyncio.create_task(post("b", 20_000_000))
            await until(lambda: has_attempt("busy"))
            for _ in range(2):
                await relay.publish(backends=first)
                moved = asyncio.create_task(post("m", 100_000))
                await until(lambda: has_attempt("lossy"))
                await relay.publish(backends=first + others)
                assert await moved == 200
            for record in await relay.wait_for_records(2):
                attempts = [(attempt.group, attempt.outcome) for attempt in record.attempts]
                assert attempts == [("lossy", "unacknowledged"), ("good", "completed")]
                assert "MTU" in record.last_failure
            assert (held.done(), await has_attempt("busy")) == (False, True)
            held.cancel()
