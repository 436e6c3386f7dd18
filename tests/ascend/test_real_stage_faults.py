"""Real prefill and decode behind the relay, with cancels and kills. Mooncake and the store move checked blocks."""

import pytest

from tests.ascend.real_stages import assert_that_foreign_blocks_give_a_wrong_response, running_stages
from tests.support.ascend import RUNS_AHEAD_ENV
from tests.support.relay import open_client
from tests.support.stage_faults import API_SERVER, ENGINE, TOKENS, Load, StageFaults
from tests.support.text_client import TextClient

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases("0.23.0.post1"), pytest.mark.timeout(1800)]
TRANSFER_S = 0.25
"""The connector copies one request at a time, so each also waits for those of the other clients."""
LOAD = Load(clients=10, stream_s=3, expect_text=lambda _: "a" * TOKENS)


async def test_cancels_and_kills_lose_no_stream_and_no_block(lab, tmp_path):
    (tmp_path / "transfer").write_text(f"sleep {TRANSFER_S}")
    (tmp_path / "prompt").write_text("raise")
    with running_stages(lab, tmp_path, has_store=True, step_s=0.04, env=RUNS_AHEAD_ENV) as node:
        async with open_client() as http:
            faults = StageFaults(node, TextClient(http, node.url), LOAD)
            # The engine outlives its API server for a moment, and goes on copying.
            await faults.run_round(100, {"decode": API_SERVER})
            await faults.run_round(100, {"prefill": ENGINE})
            print(node.read_counts())
            assert node.read_counts()["delayed"]
            await faults.run_round_with_killed_relay()
            await faults.assert_that_misuse_is_detected("prefill", "decode")
            prefill, decode = map(faults.connect, ("prefill", "decode"))
            await assert_that_foreign_blocks_give_a_wrong_response(prefill, decode)
            assert await prefill.read_metric("external_prefix_cache_hits_total")
