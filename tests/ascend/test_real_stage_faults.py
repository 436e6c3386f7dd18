"""Real prefill and decode behind the relay, with cancels and kills. Mooncake and the store move checked blocks."""

import pytest

from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import build_group
from tests.support.cluster_file import STORE
from tests.support.ports import allocate_ports
from tests.support.relay import open_client
from tests.support.relayed_node import STAGES, relayed
from tests.support.stage_faults import API_SERVER, CHECKS, ENGINE, TOKENS, Load, StageFaults
from tests.support.streams import TEXT
from tests.support.text_client import TextClient, build_body

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases("0.23.0.post1"), pytest.mark.timeout(1800)]
TRANSFER_S = 0.25
"""The connector copies one request at a time, so each also waits for those of the other clients."""
LOAD = Load(clients=10, stream_s=3, expect_text=lambda _: "a" * TOKENS)


def build_stage(lab, role, faults):
    env = RANK_ENV | lab.quick_env | lab.device_env
    env |= {"ASCEND_LAB_FAULTS": faults, "ASCEND_LAB_STEP_SECONDS": "0.04", "OMP_NUM_THREADS": "1"}
    connectors = {"mooncake": {"kv_port": allocate_ports(4)}, **STORE}
    args = {"num-gpu-blocks-override": 150, "additional-config": {"recompute_scheduler_enable": role == "consumer"}}
    return build_group(lab, {}, role=role, args=args, env=env, kv_connector=connectors)


async def assert_that_foreign_blocks_give_a_wrong_response(prefill, decode):
    body = build_body(TEXT, "b" * 200, 1, kv_transfer_params={"do_remote_decode": True})
    async with prefill.post(TEXT, body) as response:
        blocks = (await response.json())["kv_transfer_params"]
    reply = await decode.send(TEXT, build_body(TEXT, "c" * 200, 1, kv_transfer_params=blocks))
    assert reply.texts[0] == "X"


async def test_cancels_and_kills_lose_no_stream_and_no_block(lab, tmp_path):
    (tmp_path / "transfer").write_text(f"sleep {TRANSFER_S}")
    (tmp_path / "prompt").write_text("raise")
    groups = {"prefill": build_stage(lab, "producer", tmp_path), "decode": build_stage(lab, "consumer", tmp_path)}
    # The starting ranks take the CPU from the worker.
    worker = {"datasystem.node_timeout": "30s", "datasystem.node_dead_timeout": "60s"}
    with relayed(
        groups, STAGES, {"vllm": lab.vllm, "python": lab.python}, cache=True, checks=CHECKS, **worker
    ) as node:
        node.wait_for_state()
        async with open_client() as http:
            faults = StageFaults(node, TextClient(http, node.url), LOAD)
            # The engine outlives its API server for a moment, and goes on copying.
            await faults.run_round(100, {"decode": API_SERVER})
            await faults.run_round(100, {"prefill": ENGINE})
            print(node.read_counts())
            assert node.read_counts()["delayed"]
            await faults.run_round_with_killed_relay()
            await faults.assert_that_misuse_is_detected("prefill", "decode")
            prefill, decode = map(faults.connect, groups)
            await assert_that_foreign_blocks_give_a_wrong_response(prefill, decode)
            assert await prefill.read_metric("external_prefix_cache_hits_total")
