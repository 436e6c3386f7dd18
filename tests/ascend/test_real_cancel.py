"""A request that an operator cancels frees its seat in the real engine, also with prefill and decode."""

import asyncio
import json
import re
import time

import pytest

from tests.support.ascend_cluster import (
    MODEL,
    RANK_PORT,
    ROUTER,
    build_cluster_file,
    build_group,
    build_prefill_decode_file,
    running,
)
from tests.support.netns import address
from tests.support.relay import open_client, read_stream
from tests.support.waiting import until

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1200)]
RELAY = {"node": "n0", "port": 8000, "kind": "relay"}
ENDLESS = {"model": MODEL, "prompt": "a " * 300, "max_tokens": 7000, "ignore_eos": True}


def build_file(lab, has_stages):
    if has_stages:
        return build_prefill_decode_file(lab).changed({"router": RELAY | {"prefill": "prefill", "decode": "decode"}})
    return build_cluster_file(lab, {"serve": build_group(lab, {"n0": 1})}, router=RELAY | {"groups": ["serve"]})


@pytest.mark.parametrize("has_stages", [False, True])
async def test_a_cancelled_request_leaves_the_engine(lab, has_stages):
    async def read_metric(name):
        async with http.get(f"http://{address(has_stages)}:{RANK_PORT}/metrics") as response:
            return sum(map(float, re.findall(rf"(?m)^vllm:{name}\S* (\S+)$", await response.text())))

    async def is_running(count):
        return await read_metric("num_requests_running") == count

    async def send_whole():
        async with http.post(
            f"{ROUTER}/v1/completions", json=ENDLESS, headers={"X-Request-Id": "endless"}
        ) as response:
            return (await response.json())["error"]

    async def send_stream():
        return (await read_stream(http, ROUTER, ENDLESS, headers={"X-Request-Id": "endless"})).error

    with running(build_file(lab, has_stages), 1 + has_stages) as cluster, cluster["n0"].namespace.entered():
        async with open_client() as http:
            for send in (send_stream, send_whole):
                request = asyncio.create_task(send())
                tokens = await read_metric("generation_tokens_total")

                async def has_generated(before=tokens):
                    return await read_metric("generation_tokens_total") > before + 50

                await until(has_generated, 120)
                await until(lambda: is_running(1))
                result = await asyncio.to_thread(cluster["n0"].cli, "requests", "--cancel", "endless", "-o", "json")
                assert json.loads(result.stdout)["open_count"] == 1
                cancelled_at = time.monotonic()
                assert (await request)["code"] == "request_cancelled"
                await until(lambda: is_running(0))
                print(f"{send.__name__}: the seat was free after {time.monotonic() - cancelled_at:.2f} s")
                assert await read_metric("generation_tokens_total") < tokens + ENDLESS["max_tokens"]
        assert not cluster["n0"].status()["incidents"]
