"""One role restarts with other weights under the same path, while the other one still has the old ones."""

import pytest

from tests.ascend.real_stages import copy_model, replace_weights, running_stages, write_weights
from tests.support.block_cluster import create_text
from tests.support.relay import open_client
from tests.support.stage_faults import TOKENS, Load, StageFaults
from tests.support.streams import TEXT
from tests.support.text_client import TextClient, build_body
from tests.support.waiting import until
from yrnode.injected.middleware.handoff_terms import OTHER_WEIGHTS, REFUSAL

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.one_release, pytest.mark.timeout(1200)]
LOAD = Load(clients=1, stream_s=1, expect_text=lambda _: "a" * TOKENS)


async def test_no_response_is_wrong_and_the_operator_learns_the_cause(lab, tmp_path):
    model = copy_model(lab, tmp_path)
    with running_stages(lab, tmp_path, model=model) as node:
        replace_weights(node, model)
        async with open_client() as http:
            relay = TextClient(http, node.url)
            stages = StageFaults(node, relay, LOAD)

            async def send_prompt():
                reply = await relay.send(TEXT, build_body(TEXT, create_text(2.2), TOKENS), cancel_after_s=5)
                assert reply.texts[0] in ("", "a" * TOKENS)
                return reply.texts[0]

            def read_status():
                return node.cli("status").stdout

            async def is_in_status():
                await send_prompt()
                return OTHER_WEIGHTS in read_status()

            async def is_cause_of(incident):
                await send_prompt()
                return f"detail: {REFUSAL}: {OTHER_WEIGHTS}" in node.cli("incidents", incident).stdout

            # An outdated decode group is restarted, and so loads the new weights.
            await until(send_prompt, 300, read_status)
            assert stages.count_log_lines(OTHER_WEIGHTS)
            await until(lambda: is_cause_of("decode/2"), 60, read_status)

            # With an outdated prefill group, decode cannot complete its start.
            write_weights(model, 3)
            node.cli("restart", "decode", "--yes")
            await until(is_in_status, 120, read_status)
            await until(lambda: is_cause_of("decode/4"), 120, read_status)
            node.cli("restart", "prefill", "--yes")
            await until(send_prompt, 300, read_status)
