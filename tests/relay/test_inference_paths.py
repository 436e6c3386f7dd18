"""All inference waits for a rank, and nothing else does."""

import asyncio

import pytest
from aiohttp import web

from tests.relay.test_retries import relay_before_ranks
from tests.support.waiting import until
from yrnode.relay.protocol.paths import INFERENCE_PATHS, PathKind, classify_path, is_inference, may_reach_engine


@pytest.mark.parametrize(
    ("path", "is_held", "has_prompt"),
    [
        ("/v1/chat/completions/batch", True, True),
        ("/generative_scoring", True, True),
        ("/v1/systemone", True, True),
        ("/v1/decisions", True, True),
        ("/cohere/v2/chat", True, True),
        ("/openai/deployments/big/chat/completions", True, True),
        ("/v1/messages/count_tokens", True, False),
        ("/v1/chat/completions/render", False, False),
        ("/v1/completions/derender", False, False),
        ("/v1/responses/resp_1/cancel", False, False),
        ("/tokenize", False, False),
        ("/jobs/batch", False, True),
    ],
)
def test_the_kind_of_a_post(path, is_held, has_prompt):
    assert (is_inference("POST", path), may_reach_engine("POST", path)) == (is_held, has_prompt)
    assert not is_inference("GET", path)


def test_all_inference_is_open_to_clients():
    assert {classify_path(path) for path in INFERENCE_PATHS} == {PathKind.CLIENT}


async def test_all_inference_is_answered_after_an_outage():
    async def rank(request):
        return web.json_response(request.path.removeprefix("/blue"))

    async def post(path):
        async with relay.http.post(relay.url + path, json={"model": "tiny"}) as response:
            return await response.json()

    async def all_are_waiting():
        return (await relay.publish())[0]["counts"]["waiting"] == len(INFERENCE_PATHS)

    async with relay_before_ranks(rank, groups=("blue",)) as relay:
        backends = relay.state["backends"]
        await relay.publish(backends=[])
        answers = asyncio.gather(*map(post, INFERENCE_PATHS))
        await until(all_are_waiting)
        await relay.publish(backends=backends)
        assert await answers == list(INFERENCE_PATHS)
