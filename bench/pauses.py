"""`make bench ONLY=pauses`: how long a single request body pauses another stream of the same relay process.

This process plays the rank and the stream's client. A thread sends each body, so that it does not delay the clock.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gzip
import http.client
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

from aiohttp import web

from bench.agent_bodies import build_body
from bench.proxies import PATH, announce_rank, build_earlier_command, report_ratio, run_program
from bench.request_cost import answer_as_rank
from tests.support.relay import accepts_connections, build_command, create_settings, open_client
from tests.support.waiting import until
from yrnode.relay.body_analysis import ALWAYS_LIGHT_BYTES, MAX_LIGHT_BYTES
from yrnode.relay.json_body import MAX_LIGHT_VALUES, MAX_UNCOUNTED_BYTES, MAX_VALUES

MAX_PAUSE_S = 0.3
TICK_S = 0.01
TICKS_PATH = "/ticks"
SPARE = 200
"""The room that a case leaves below a limit, in bytes or in values."""
FULL_BYTES = (64 << 20) - SPARE
MOST_VALUES = MAX_VALUES - SPARE
SLOW_FLOAT = b"1e-300"
SLOW_FIELDS = rb'"vllm_xargs":{},"user":"\ud800"'
"""With these fields at its end, a body is parsed twice and encoded again."""


@dataclass(frozen=True)
class BodyCase:
    build: Callable[[], bytes]
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


def build_chat(content: bytes, last_fields: bytes = b'"n":1') -> bytes:
    return b'{"model":"demo","messages":[{"role":"user","content":%s}],%s}' % (content, last_fields)


def build_list(item: bytes, count: int, last_fields: bytes = b'"n":1') -> bytes:
    return build_chat(b"[%s]" % b",".join([item] * count), last_fields)


def build_messages(count: int) -> bytes:
    """Return a body whose outline builds every item on its own, and is then encoded again."""
    return b'{"model":"demo","messages":[%s],"vllm_xargs":{}}' % b",".join([b"{}"] * count)


def build_text(unit: bytes, last_fields: bytes = b'"n":1') -> bytes:
    return build_chat(b'"%s"' % (unit * (FULL_BYTES // len(unit))), last_fields)


def build_names() -> bytes:
    return build_chat(b"{%s}" % b",".join(b'"%d":0' % number for number in range(MOST_VALUES // 2)))


def build_uncounted_lists() -> bytes:
    lists = b",".join([b"[[[[]]]]"] * ((MAX_UNCOUNTED_BYTES - SPARE) // 9))
    return build_chat(b'"a"', b'"metadata":{"a":[%s]}' % lists)


def build_images() -> bytes:
    url = "data:image/png;base64," + "A" * 3_000_000
    return build_chat(json.dumps([{"type": "image_url", "image_url": {"url": url}}] * 10).encode())


def build_slowest_light() -> bytes:
    objects = [b'{"text":""}'] * (MAX_LIGHT_VALUES // 3 - 2 * SPARE)
    integers = [b"9" * 4000] * ((MAX_LIGHT_BYTES - len(b",".join(objects))) // 4001 - 1)
    return build_chat(b"[%s]" % b",".join(objects + integers))


def build_tiny_chunks() -> bytes:
    return b"".join(b"1\r\n%c\r\n" % byte for byte in build_chat(b'"%s"' % (b"a" * 500_000))) + b"0\r\n\r\n"


CASES = {
    "an agent's conversation of 5,000 messages": BodyCase(partial(build_body, 6_700_000)),
    "30 MB of images": BodyCase(build_images),
    "a million token IDs": BodyCase(partial(build_list, b"151643", 1_000_000)),
    "small, with only empty objects": BodyCase(
        partial(build_list, b"{}", (ALWAYS_LIGHT_BYTES - SPARE) // 3, SLOW_FIELDS)
    ),
    "small, with floats, encoded again": BodyCase(
        partial(build_list, SLOW_FLOAT, (ALWAYS_LIGHT_BYTES - SPARE) // 7, SLOW_FIELDS)
    ),
    "small, with only empty messages": BodyCase(partial(build_messages, (ALWAYS_LIGHT_BYTES - SPARE) // 3)),
    "the most lists that are not counted": BodyCase(build_uncounted_lists),
    "the most items that are not counted": BodyCase(partial(build_messages, (MAX_UNCOUNTED_BYTES - SPARE) // 3)),
    "the largest that the event loop parses": BodyCase(build_slowest_light),
    "the most empty objects": BodyCase(partial(build_list, b"{}", MOST_VALUES // 2)),
    "the most empty messages": BodyCase(partial(build_messages, MOST_VALUES // 2)),
    "the most field names": BodyCase(build_names),
    "the most floats, encoded again": BodyCase(partial(build_list, SLOW_FLOAT, MOST_VALUES, SLOW_FIELDS)),
    "long integers, encoded again": BodyCase(partial(build_list, b"9" * 4000, FULL_BYTES // 4001, SLOW_FIELDS)),
    "text": BodyCase(partial(build_text, b"word ")),
    "text with emoji, encoded again": BodyCase(partial(build_text, "word 😀".encode(), SLOW_FIELDS)),
    "JSON within a string": BodyCase(partial(build_text, rb"{\"a\":[]},")),
    "text, compressed": BodyCase(lambda: gzip.compress(build_text(b"word ")), headers={"Content-Encoding": "gzip"}),
    "chunks of one byte": BodyCase(build_tiny_chunks, headers={"Transfer-Encoding": "chunked"}),
    "too many empty objects": BodyCase(partial(build_list, b"{}", FULL_BYTES // 3), status=413),
}


async def send_ticks(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    while True:
        await response.write(b".")
        await asyncio.sleep(TICK_S)


@contextlib.asynccontextmanager
async def open_relay(commit: str) -> AsyncIterator[int]:
    """Yield the port of a relay in front of one rank."""
    app = web.Application()
    app.router.add_get(TICKS_PATH, send_ticks)
    app.router.add_post(PATH, answer_as_rank)
    runner = web.AppRunner(app, access_log=None, handler_cancellation=True)
    await runner.setup()
    async with contextlib.AsyncExitStack() as resources:
        resources.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        settings = create_settings("", resources.enter_context(tempfile.TemporaryDirectory()))
        argv = build_earlier_command(settings, commit) if commit else build_command(settings)
        resources.enter_context(run_program(argv))
        await until(partial(accepts_connections, settings.list_sockets()[0]))
        await announce_rank(settings, f"http://127.0.0.1:{runner.addresses[0][1]}")
        yield settings.port


def post_body(port: int, body: bytes, headers: dict[str, str]) -> int:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request("POST", PATH, body, {"Content-Type": "application/json", **headers})
        response = connection.getresponse()
        response.read()
        return response.status


async def measure_pause(port: int, body: bytes, headers: dict[str, str]) -> tuple[int, float, float]:
    """Return the body's status, the time until its response, and the longest pause of another stream."""
    async with open_client() as client, client.get(f"http://127.0.0.1:{port}{TICKS_PATH}") as ticks:
        arrivals = [time.monotonic()]
        posting = asyncio.create_task(asyncio.to_thread(post_body, port, body, headers))
        while not posting.done():
            assert await ticks.content.readany()
            arrivals.append(time.monotonic())
    return posting.result(), arrivals[-1] - arrivals[0], max(end - start for start, end in pairwise(arrivals))


async def measure_cases(commit: str) -> bool:
    pauses_s = []
    has_wrong_status = False
    print("| body | MB | status | response after, s | longest pause, s |\n|---|---|---|---|---|")
    async with open_relay(commit) as port:
        for name, case in CASES.items():
            body = case.build()
            status, duration_s, pause_s = await measure_pause(port, body, case.headers)
            print(f"| {name} | {len(body) / 1e6:.1f} | {status} | {duration_s:.2f} | {pause_s:.2f} |", flush=True)
            pauses_s.append(pause_s)
            has_wrong_status |= status != case.status
    return report_ratio("the longest pause, s", max(pauses_s), MAX_PAUSE_S) and not has_wrong_status


def main() -> int:
    parser = argparse.ArgumentParser(prog="make bench ONLY=pauses")
    parser.add_argument("--commit", default="", help="measure the relay of this commit instead")
    return 0 if asyncio.run(measure_cases(parser.parse_args().commit)) else 1


if __name__ == "__main__":
    sys.exit(main())
