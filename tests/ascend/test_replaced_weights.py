"""Prefill restarts with other weights under the same path, while decode behind the relay still has the old ones."""

import pytest

from tests.ascend.real_stages import copy_model, replace_weights, running_stages
from tests.support.block_cluster import create_text
from tests.support.relay import open_client
from tests.support.stage_faults import TOKENS, Load, StageFaults
from tests.support.streams import TEXT
from tests.support.text_client import TextClient, build_body
from tests.support.waiting import until
from yrnode.injected.middleware.handoff_terms import OTHER_WEIGHTS

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.one_release, pytest.mark.timeout(1200)]
LOAD = Load(clients=1, stream_s=1, expect_text=lambda _: "a" * TOKENS)


async def test_no_response_is_wrong_and_the_status_names_the_cause(lab, tmp_path):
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

            async def is_explained():
                await send_prompt()
                return stages.count_log_lines(OTHER_WEIGHTS) and "weights differ" in node.cli("status").stdout

            await until(is_explained, 60, lambda: node.cli("status").stdout)
            print(node.cli("status").stdout)
            node.cli("restart", "decode", "--yes")
            await until(send_prompt, 300)
