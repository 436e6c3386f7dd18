"""The tokens in the access log, the metrics and `yrnode requests` are those that clients of the real vLLM get."""

import asyncio
import json
import os
import re

import pytest
from aiohttp import web

from tests.support.access_log import open_access_log
from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import ROUTER, build_group, build_prefill_decode_file, running
from tests.support.ascend_releases import NEWEST
from tests.support.relay import open_client, relay_before
from tests.support.relayed_node import relayed
from tests.support.streams import CHAT, TEXT, number_random_values
from tests.support.token_usage import APIS, UsageClient, ask_for_usage, build_request, create_prompt, read_usage
from yrnode.injected.middleware import marks
from yrnode.relay.protocol.token_usage import TOKEN_KINDS
from yrnode.relay.response_tokens import parse_rank_counts

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1200)]
KEY = "sk-of-the-cluster"
AUTHORIZED = {"Authorization": f"Bearer {KEY}"}


async def test_the_sums_equal_the_usage_on_all_apis(lab, http, tmp_path):
    """Only the newest release shows the cached tokens to its clients, and splits the prompt of a message by them."""
    args = {"enable-prompt-tokens-details": True} if lab.release == NEWEST else {}
    group = build_group(lab, {}, args=args, env=RANK_ENV | lab.quick_env | {"VLLM_API_KEY": KEY})
    with relayed({"serve": group}, programs={"vllm": lab.vllm, "python": lab.python}) as node:
        node.wait_for_state()
        client = UsageClient(http, node.url, next(node.dir.rglob("requests")), AUTHORIZED)
        for path in APIS:
            await client.assert_counts_of_api(path)
            await assert_that_the_rank_counts_as_vllm(client, node.get_rank_url("serve"), path)
        await assert_counts_of_several_sequences(client)
        await asyncio.to_thread(assert_sums, node, client.logged)
        await assert_counts_of_resumed_streams(node.get_rank_url("serve"), tmp_path)


async def assert_that_the_rank_counts_as_vllm(client, rank_url, path):
    """A response's usage has priority in the log, so this compares the rank's own counts. The body stays the same."""
    body = build_request(path, create_prompt())
    await client.send(path, body)
    relayed_text, _ = await client.send(path, body)
    headers = {**AUTHORIZED, "X-Request-Id": "0" * 16}
    async with client.http.post(rank_url + path, json=body, headers=headers) as plain:
        assert marks.USAGE_HEADER not in plain.headers
        assert remove_times(await plain.text()) == remove_times(relayed_text)
    async with client.http.post(rank_url + path, json=body, headers={**headers, marks.USAGE_HEADER: "1"}) as response:
        counts = parse_rank_counts(response.headers[marks.USAGE_HEADER].encode(), b"")
    prompt, cached, completion = read_usage(relayed_text)
    assert counts == (prompt, counts.cached if cached is None else cached, completion)


def remove_times(text):
    return number_random_values(re.sub(r'(?<=":)\d{10}', "0", text))


async def assert_counts_of_several_sequences(client):
    prompts = [create_prompt(), create_prompt()]
    _, cached, _ = [await client.compare(TEXT, build_request(TEXT, prompts[0])) for _ in range(2)][-1]
    for path, prompt, fields, cached_tokens in (
        (CHAT, create_prompt(), {"n": 3, "temperature": 1}, 0),
        (TEXT, prompts, {"n": 2, "temperature": 1}, cached),
        (TEXT, prompts, {}, 2 * cached),
        (TEXT, prompts[0], {"stop": ["aaa"]}, cached),
    ):
        _, logged = await client.send(path, build_request(path, prompt, stream=True, **fields))
        text, _ = await client.send(path, build_request(path, prompt, **fields))
        prompt_tokens, _, completion_tokens = read_usage(text)
        assert logged == (prompt_tokens, cached_tokens, completion_tokens)


def assert_sums(node, logged):
    sums = dict(zip(TOKEN_KINDS, map(sum, zip(*logged, strict=True)), strict=True))
    [usage] = json.loads(node.cli("requests", "-o", "json").stdout)["keys"]
    assert {kind: usage[f"{kind}_tokens"] for kind in TOKEN_KINDS} == sums
    assert (usage["requests"], usage["uncounted_requests"]) == (len(logged), {})

    def read_metrics():
        found = re.findall(
            r'key_tokens_total\{key="(.*?)",model="tiny".*type="(\w+)"\} (\S+)', node.get("/metrics")[1]
        )
        return {(key, kind): float(count) for key, kind, count in found}

    node.wait("the metrics", lambda: read_metrics() == {(usage["key_name"], kind): sums[kind] for kind in sums})
    print(node.cli("requests", "-n", "1").stdout)


async def assert_counts_of_resumed_streams(rank_url, log_dir):
    """A router that passes on no header of the relay cuts the first attempt of each stream."""
    tickets = []

    async def pass_on(request):
        body = await request.json()
        tickets.append(body[marks.ARGUMENTS][marks.TICKET])
        left = -1 if marks.GUARD in body[marks.ARGUMENTS] or not body.get("stream") else 10
        async with relay.http.post(rank_url + request.path, json=body, headers=AUTHORIZED) as answer:
            response = web.StreamResponse(status=answer.status, headers={"Content-Type": answer.content_type})
            await response.prepare(request)
            async for line in answer.content:
                if line.startswith(b"data:") and (left := left - 1) == -1:
                    break
                await response.write(line)
        return response

    async with relay_before(pass_on) as relay:
        await open_access_log(relay, log_dir)
        client = UsageClient(relay.http, relay.url, log_dir)
        for path in APIS:
            prompt = create_prompt()
            whole = await client.compare(path, build_request(path, prompt, 40))
            tickets.clear()
            resumed = await client.compare(path, build_request(path, prompt, 40, **ask_for_usage(path)))
            _, without_usage = await client.send(path, build_request(path, prompt, 40, stream=True))
            assert len(tickets) == 4
            assert (whole[1], resumed[::2], without_usage[::2]) == (0, whole[::2], whole[::2])
            assert 0 < without_usage[1] <= whole[0]


@pytest.mark.one_release
@pytest.mark.parametrize("kind", ["relay", "ascend-proxy", "vllm-router"])
async def test_the_cached_tokens_are_those_of_prefill(lab, kind):
    """Decode gets the whole prompt by a transfer, which vLLM counts as cached."""
    file = build_prefill_decode_file(lab)
    if kind != "ascend-proxy":
        router = {"node": "n0", "port": 8000, "kind": kind, "prefill": "prefill", "decode": "decode"}
        file = file.changed({"router": router, "bin.vllm_router": os.environ["YRNODE_VLLM_ROUTER"]})
    with running(file, 2) as cluster, cluster["n0"].namespace.entered():
        async with open_client() as http:
            client = UsageClient(http, ROUTER, next(cluster.dir.glob("n0/log/requests")))
            for path in APIS if kind == "relay" else (TEXT, CHAT):
                prompt = create_prompt()
                requests = [build_request(path, prompt, stream=is_stream) for is_stream in (False, False, True)]
                (text, first), (_, again), (_, streamed) = [await client.send(path, body) for body in requests]
                assert first == (read_usage(text)[0], 0, read_usage(text)[2])
                assert streamed == again
                assert 0 < again[1] < again[0] - 1
