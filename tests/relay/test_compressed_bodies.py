"""A compressed request body is decoded within `max_body`, and is then treated like any other."""

import asyncio
import gzip
import json
import random
import tracemalloc
import zlib

import pytest
from aiohttp import web

from tests.relay.test_cache_salt import Entry, expect
from tests.relay.test_relay import SERVING
from tests.support.relay import relay_before
from yrnode.injected.middleware import marks
from yrnode.relay.content_encoding import MAX_MEMBERS, STEP_BYTES, BodyDecoder
from yrnode.relay.errors import RelayError

FIELDS = {"model": "m", "prompt": random.Random(1).randbytes(3 * STEP_BYTES).hex() + "a" * 3 * STEP_BYTES}
BODY = json.dumps(FIELDS).encode()
GZIP = gzip.compress(BODY)
ENCODED = {
    "gzip": ("gzip", GZIP),
    "alias": ("identity, X-GZip", GZIP),
    "members": ("gzip", gzip.compress(BODY[:9]) + gzip.compress(b"") + gzip.compress(BODY[9:])),
    "deflate": ("deflate", zlib.compress(BODY)),
    "raw deflate": ("deflate", zlib.compress(BODY)[2:-4]),
    "identity": ("identity", BODY),
    "character set": ("UTF-8", BODY),
}
REFUSED = {
    "zstd": ("zstd", BODY, 415, "unsupported_encoding", "zstd"),
    "br": ("br", BODY, 415, "unsupported_encoding", "br"),
    "nested": ("gzip, gzip", gzip.compress(GZIP), 415, "unsupported_encoding", "gzip, gzip"),
    "plain": ("gzip", BODY, 400, "invalid_encoding", "gzip"),
    "cut": ("gzip", GZIP[:-1], 400, "invalid_encoding", "gzip"),
    "one byte": ("deflate", b"x", 400, "invalid_encoding", "deflate"),
    "trailing": ("deflate", zlib.compress(BODY) + b"{}", 400, "invalid_encoding", "deflate"),
    "members": ("gzip", gzip.compress(b"") * MAX_MEMBERS + GZIP, 400, "invalid_encoding", "gzip"),
    "large": ("gzip", gzip.compress(BODY + b" "), 413, "body_too_large", "gzip"),
    "not JSON": ("identity", b"{", 400, "invalid_json", "JSON"),
    "ticket": ("gzip", gzip.compress(b'{"vllm_xargs":{"yrnode_ticket":"[1]"}}'), 400, "reserved_argument", "ticket"),
}


async def post(relay, encoding, body):
    headers = {"Content-Type": "application/json", "Content-Encoding": encoding}
    async with relay.http.post(f"{relay.url}/v1/completions", data=body, headers=headers) as response:
        return response.status, await response.json()


async def count_buffered_bytes(relay):
    [report] = await relay.publish(**SERVING)
    return report["buffered_bytes"]


async def test_the_rank_gets_the_decoded_body_with_a_ticket():
    async def rank(request):
        return web.json_response([request.headers.get("Content-Encoding"), await request.json()])

    async with relay_before(rank, max_body=len(BODY), max_bytes=len(BODY)) as relay:
        for name, (encoding, body) in ENCODED.items():
            status, (header, fields) = await post(relay, encoding, body)
            assert (status, header, marks.has_ticket(fields)) == (200, None, True), name
            assert fields["prompt"] == FIELDS["prompt"], name
        assert await count_buffered_bytes(relay) == 0


async def test_a_body_that_cannot_be_decoded_reaches_no_rank():
    seen = []

    async def rank(request):
        seen.append(request.method)
        return web.json_response({})

    async with relay_before(rank, max_body=len(BODY)) as relay:
        for name, (encoding, body, status, code, word) in REFUSED.items():
            found, fields = await post(relay, encoding, body)
            assert (found, fields["error"]["code"], word in fields["error"]["message"]) == (status, code, True), name
        assert await count_buffered_bytes(relay) == 0
        async with relay.http.get(f"{relay.url}/version", headers={"Content-Encoding": "br"}) as response:
            assert response.status == 200
    assert seen == ["GET"]


async def test_the_decoded_size_counts_for_max_bytes():
    has_arrived = asyncio.Event()

    async def rank(_):
        has_arrived.set()
        await asyncio.Event().wait()

    async with relay_before(rank, max_body=len(BODY), max_bytes=len(BODY) + len(GZIP)) as relay:
        held = asyncio.create_task(post(relay, "gzip", GZIP))
        await has_arrived.wait()
        assert await count_buffered_bytes(relay) == len(BODY)
        status, fields = await post(relay, "gzip", GZIP)
        assert (status, fields["error"]["code"]) == (503, "too_many_bytes")
        held.cancel()


async def test_a_compressed_request_gets_the_salt_and_the_models_of_its_key():
    async def send(model):
        body = gzip.compress(json.dumps({"model": model, "prompt": "a", "cache_salt": "x"}).encode())
        return await entry.send("a", body, headers={"Content-Encoding": "gzip"})

    entry = Entry()
    async with relay_before(entry.answer, awaits_rules=True) as entry.relay:
        await entry.publish()
        assert await send("m") == expect("a", "x")
        assert await send("other") == await entry.send("a", model="other", cache_salt="x")


async def test_bombs_take_little_memory_and_one_step_in_each_iteration_of_the_loop():
    steps, count = 64, 4
    bomb = gzip.compress(bytes(4 * steps * STEP_BYTES))
    decoder = BodyDecoder(max_body=steps * STEP_BYTES)
    iterations = 0
    tracemalloc.start()
    try:
        results = asyncio.gather(*(decoder.measure(bomb, "gzip") for _ in range(count)), return_exceptions=True)
        while not results.done():
            iterations += 1
            await asyncio.sleep(0)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [error.status for error in results.result()] == [413] * count
    assert count * steps <= iterations < 3 * count * steps
    assert peak < steps * STEP_BYTES / 2


@pytest.mark.parametrize("size", [0, 1, STEP_BYTES - 1, STEP_BYTES, STEP_BYTES + 1, 2 * STEP_BYTES + 5])
async def test_output_that_is_pending_after_the_last_input_is_not_lost(size):
    body = zlib.compress(bytes(size))[2:-4]
    assert await BodyDecoder(size).decode(body, "deflate") == bytes(size)
    with pytest.raises(RelayError, match="not valid deflate"):
        await BodyDecoder(size).decode(body[:-1], "deflate")
