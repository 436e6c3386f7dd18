"""Real prefill and decode ranks with `MooncakeLayerwiseConnector`, which pushes each layer. They share one stack."""

import asyncio
import sys

import pytest

from tests.ascend.real_stages import OWN_ROUTER, copy_model, injected, replace_weights, running_stages
from tests.support import layerwise_proxy
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import create_text
from tests.support.cluster_file import address
from tests.support.relay import open_client
from tests.support.stage_faults import TOKENS, Load, StageFaults
from tests.support.streams import TEXT
from tests.support.text_client import TextClient, build_body
from tests.support.waiting import until
from yrnode.injected.middleware.handoff_terms import OTHER_WEIGHTS

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(1200)]
LAYERWISE = "MooncakeLayerwiseConnector"
LOAD = Load(clients=1, stream_s=1, expect_text=lambda _: "a" * TOKENS)
RIGHT, FAILED = ("a" * TOKENS, False), ("", True)


def build_router(*ports):
    argv = [sys.executable, layerwise_proxy.__file__, address(0), *map(str, ports)]
    return {**OWN_ROUTER, "argv": argv}


async def send_prompts(router, prompts):
    """Return the distinct results: each is a text, and whether it has ended with an error."""
    bodies = (build_body(TEXT, each, TOKENS, stream=True) for each in prompts)
    replies = await asyncio.gather(*(router.send(TEXT, body) for body in bodies))
    return {(reply.texts[0], bool(reply.error)) for reply in replies}


@pytest.fixture(scope="module")
def faults(lab, tmp_path_factory):
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def model(lab, tmp_path_factory):
    return copy_model(lab, tmp_path_factory.mktemp("weights"))


@pytest.fixture(scope="module")
def node(lab, faults, model):
    """The steps are slow, so that several requests share a write."""
    options = {"model": model, "has_store": lab.release in WITH_STORE, "step_s": 0.1, "router": build_router}
    with running_stages(lab, faults, LAYERWISE, **options) as running:
        yield running


@pytest.fixture
async def clients(node):
    """The client of the router, and the access to the two ranks."""
    async with open_client() as http:
        router = TextClient(http, node.url)
        yield router, StageFaults(node, router, LOAD)


async def test_a_failed_write_fails_all_of_its_requests_and_frees_their_blocks(clients, faults):
    router, stages = clients

    async def are_blocks_free():
        return await stages.connect("decode").read_metric("kv_cache_usage_perc") == 0

    assert await send_prompts(router, [create_text(2.2)]) == {RIGHT}
    prompts = [create_text(2.2) for _ in range(6)]
    with injected(faults / "transfer", "bad"):
        assert await send_prompts(router, prompts) == {FAILED}
    await until(are_blocks_free)
    assert await send_prompts(router, prompts) == {RIGHT}


@pytest.mark.releases(*WITH_STORE)
async def test_decode_does_not_use_what_prefill_has_pushed_after_a_failed_load(clients, faults):
    router, stages = clients
    prefill = stages.connect("prefill")
    loaded, failing = create_text(4), create_text(4)
    # The later prompts evict the first two from prefill's own cache.
    for prompt in (loaded, failing, *(create_text(40) for _ in range(4))):
        await prefill.send(TEXT, build_body(TEXT, prompt + "x", 1))
    hits = await prefill.read_metric("external_prefix_cache_hits_total")
    assert await send_prompts(router, [loaded + "yz"]) == {RIGHT}
    assert await prefill.read_metric("external_prefix_cache_hits_total") >= hits + len(loaded)
    with injected(faults / "copy-in", ""):
        assert await send_prompts(router, [failing + "yz"]) == {FAILED}
    assert await send_prompts(router, [failing + "yz"]) == {RIGHT}


async def test_decode_does_not_use_the_blocks_of_other_weights(node, model, clients):
    router, stages = clients
    replace_weights(node, model)
    assert await send_prompts(router, [create_text(2.2)]) == {FAILED}
    assert stages.count_log_lines(OTHER_WEIGHTS)
