"""A transfer from prefill to decode fails in real connectors. That costs no response, no block and no restart."""

import asyncio

import pytest

from tests.ascend.real_stages import (
    FAILED_TRANSFER,
    HYBRID,
    V1,
    V2,
    assert_that_foreign_blocks_give_a_wrong_response,
    injected,
    running_stages,
)
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import create_text
from tests.support.relay import open_client
from tests.support.stage_faults import TOKENS, Load, StageFaults
from tests.support.streams import TEXT
from tests.support.text_client import TextClient, build_body
from tests.support.waiting import until

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(1200)]
LOAD = Load(clients=4, stream_s=1, expect_text=lambda _: "a" * TOKENS)
ONE_GROUP, SEVERAL_GROUPS = "glm5", "hybrid"
"""The lab's models, by their number of KV cache groups."""
SINCE_0_23 = pytest.mark.releases("0.23.0.post1", "0.26.0rc1", "0.30.0rc2", "0.35.0rc1")
SINCE_0_30 = pytest.mark.releases("0.30.0rc2", "0.35.0rc1")
COMBINATIONS = [
    pytest.param(V1, ONE_GROUP),
    pytest.param(V1, SEVERAL_GROUPS, marks=SINCE_0_23),
    pytest.param(HYBRID, ONE_GROUP, marks=SINCE_0_23),
    pytest.param(HYBRID, SEVERAL_GROUPS, marks=SINCE_0_23),
    pytest.param(V2, ONE_GROUP, marks=SINCE_0_30),
    pytest.param(V2, SEVERAL_GROUPS, marks=SINCE_0_30),
]


async def fail_transfers(node, *fault_files):
    """With each fault, send prompts until a transfer has failed for each of them, and then once more without it."""
    async with open_client() as http:
        relay = TextClient(http, node.url)
        stages = StageFaults(node, relay, LOAD)

        async def assert_right_responses(prompts):
            replies = await asyncio.gather(*(relay.send(TEXT, build_body(TEXT, each, TOKENS)) for each in prompts))
            assert [(reply.texts[0], reply.error) for reply in replies] == [("a" * TOKENS, "")] * len(prompts)

        async def send_with_fault(prompts, fault):
            before = stages.count_log_lines(FAILED_TRANSFER)
            with injected(fault, "bad"):
                sending = asyncio.create_task(assert_right_responses(prompts))
                await until(lambda: stages.count_log_lines(FAILED_TRANSFER) >= before + len(prompts))
            await sending

        cached = create_text(3)
        await assert_right_responses([cached + "x"])
        # Later turns hit decode's cache. Their ends are on both sides of the end of a block.
        await assert_right_responses([cached + "y" * length for length in (2, 126, 127, 128, 129, 300)])
        for fault in fault_files:
            # One token after whole blocks: prefill of a hybrid model then has its whole prompt cached in a retry.
            shared = create_text(4)
            prompts = [cached + create_text(1.2), shared + "x", shared + "y", create_text(0.3)]
            await send_with_fault(prompts, fault)
            # These find the blocks of the failed attempts, if a cache has kept them.
            await assert_right_responses([prompt + "z" for prompt in prompts])
        await stages.assert_recovery()
        await assert_that_foreign_blocks_give_a_wrong_response(stages.connect("prefill"), stages.connect("decode"))


@pytest.mark.parametrize(("connector", "model"), COMBINATIONS)
async def test_a_failed_transfer_gives_no_wrong_response(lab, connector, model, tmp_path):
    """It fails in both workers of decode, and then only in the second one. Decode dies if it computes a prompt."""
    (tmp_path / "prompt").write_text("raise")
    with running_stages(lab, tmp_path, connector, model=model, workers=2) as node:
        await fail_transfers(node, tmp_path / "transfer", tmp_path / "transfer.0.1")


@pytest.mark.releases(*WITH_STORE)
@pytest.mark.parametrize("connector", [V1, HYBRID])
async def test_a_failed_transfer_beside_the_store_gives_no_wrong_response(lab, connector, tmp_path):
    """The connector is inside a MultiConnector, and the cache's plug-in is in the same scheduler."""
    (tmp_path / "prompt").write_text("raise")
    with running_stages(lab, tmp_path, connector, has_store=True) as node:
        await fail_transfers(node, tmp_path / "transfer")


async def test_with_the_policy_recompute_decode_computes_the_prompt(lab, tmp_path):
    connector, model = (V1, ONE_GROUP) if lab.release == "0.18.0" else (HYBRID, SEVERAL_GROUPS)
    with running_stages(lab, tmp_path, connector, model=model, workers=2, policy="recompute") as node:
        await fail_transfers(node, tmp_path / "transfer.0.1")
        assert not node.read_counts()["delayed"]
