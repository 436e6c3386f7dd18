"""Real prefill and decode ranks behind the user's own router, without a relay. The tests share one stack.

Nothing retries a request there, so a fault must reach its client as an error, and leave nothing in decode's cache.
"""

import asyncio
import functools

import pytest

from tests.ascend.real_stages import FAILED_TRANSFER, HYBRID, OWN_ROUTER, V1, injected, running_stages
from tests.support.block_cluster import create_text
from tests.support.cluster_file import address
from tests.support.relay import open_client
from tests.support.stage_faults import TOKENS, Load, StageFaults
from tests.support.streams import CHAT, TEXT
from tests.support.text_client import TextClient, build_body
from tests.support.waiting import until
from yrnode.injected.middleware import handoff_terms

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(1200)]
LOAD = Load(clients=1, stream_s=1, expect_text=lambda _: "a" * TOKENS)
LEASE_S = "30"


def build_router(lab, port, prefill_port, decode_port):
    argv = [lab.python, lab.proxy, "--host", address(0), "--port", port]
    argv += ["--prefiller-hosts", address(0), "--prefiller-ports", prefill_port]
    argv += ["--decoder-hosts", address(0), "--decoder-ports", decode_port]
    return {**OWN_ROUTER, "argv": list(map(str, argv)), "health": "/healthcheck"}


@pytest.fixture(scope="module")
def faults(lab, tmp_path_factory):
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def node(lab, faults):
    """These connectors only log a failure. The list of plug-ins is that of a start script."""
    env = {"VLLM_PLUGINS": "ascend,ascend_kv_connector"}
    env |= dict.fromkeys(("VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", "VLLM_NIXL_ABORT_REQUEST_TIMEOUT"), LEASE_S)
    connector = V1 if lab.release == "0.18.0" else HYBRID
    with running_stages(lab, faults, connector, env=env, router=functools.partial(build_router, lab)) as running:
        yield running


@pytest.fixture
async def clients(node):
    """The client of the router, and the access to the two ranks."""
    async with open_client() as http:
        router = TextClient(http, node.url)
        yield router, StageFaults(node, router, LOAD)


async def assert_right_responses(router, prompts):
    replies = await asyncio.gather(*(router.send(TEXT, build_body(TEXT, each, TOKENS)) for each in prompts))
    assert [(reply.texts[0], reply.error) for reply in replies] == [("a" * TOKENS, "")] * len(prompts)


async def compute_prompt(stages, prompt):
    """Return the parameters with which decode fetches its blocks."""
    body = build_body(TEXT, prompt, 1, kv_transfer_params={"do_remote_decode": True})
    async with stages.connect("prefill").post(TEXT, body) as response:
        return (await response.json())["kv_transfer_params"]


async def decode_prompt(stages, prompt, blocks, tokens=TOKENS):
    body = build_body(TEXT, prompt, tokens, stream=True, kv_transfer_params=blocks)
    return await stages.connect("decode").send(TEXT, body)


async def test_a_failed_transfer_ends_its_stream_with_an_error(clients, faults):
    router, stages = clients
    prompts = {api: create_text(4.2) for api in (TEXT, CHAT)}
    with injected(faults / "transfer", "bad"):
        for api, prompt in prompts.items():
            reply = await router.send(api, build_body(api, prompt, TOKENS, stream=True))
            assert (reply.texts[0], bool(reply.error)) == ("", True), api
    assert stages.count_log_lines(FAILED_TRANSFER) >= len(prompts)
    await assert_right_responses(router, [prompts[TEXT]])


async def test_decode_refuses_the_blocks_of_other_weights_but_not_those_of_an_earlier_version(clients):
    router, stages = clients
    refused, accepted = create_text(2.2), create_text(2.2)
    blocks = await compute_prompt(stages, refused)
    blocks[handoff_terms.KEY]["weights"] += "0"
    reply = await decode_prompt(stages, refused, blocks)
    assert (reply.texts[0], bool(reply.error)) == ("", True)
    assert stages.count_log_lines(handoff_terms.OTHER_WEIGHTS) == 1
    blocks = await compute_prompt(stages, accepted)
    del blocks[handoff_terms.KEY]
    assert (await decode_prompt(stages, accepted, blocks)).texts[0] == "a" * TOKENS
    await assert_right_responses(router, [refused])


async def test_several_prompts_do_not_share_the_blocks_of_one(clients):
    router, stages = clients
    prompts = [create_text(3.2) for _ in range(3)]
    reply = await router.send(TEXT, build_body(TEXT, prompts, TOKENS, stream=True))
    assert reply.error
    assert set("".join(reply.texts.values())) <= {"a"}
    assert stages.count_log_lines(handoff_terms.OTHER_PROMPT)
    await assert_right_responses(router, prompts)


async def test_a_preempted_request_fails(clients):
    """Each of the prompts fills a third of decode's KV cache, and their responses need further blocks."""
    _, stages = clients
    tokens = 300

    async def send(prompt):
        return await decode_prompt(stages, prompt, await compute_prompt(stages, prompt), tokens)

    replies = await asyncio.gather(*(send(create_text(48.5)) for _ in range(3)))
    assert all(set(reply.texts[0]) == {"a"} for reply in replies)
    assert {(len(reply.texts[0]) == tokens, bool(reply.error)) for reply in replies} == {(True, False), (False, True)}


async def test_decode_refuses_blocks_that_prefill_has_reused(clients, faults):
    router, stages = clients
    prompt = create_text(4.2)
    prefill = stages.connect("prefill")
    blocks = await compute_prompt(stages, prompt)

    async def has_expired():
        # The connector frees the blocks only in a step.
        await prefill.send(TEXT, build_body(TEXT, "hello", 1))
        return stages.count_log_lines(f"Force freed .*{blocks['remote_request_id']}")

    with injected(faults / "transfer", "hang"):
        decoding = asyncio.create_task(decode_prompt(stages, prompt, blocks))
        await until(has_expired, 120)
        for _ in range(4):
            await prefill.send(TEXT, build_body(TEXT, create_text(40), 1))
    reply = await decoding
    assert (reply.texts[0], bool(reply.error)) == ("", True)
    assert stages.count_log_lines(handoff_terms.EXPIRED)
    await assert_right_responses(router, [prompt])
