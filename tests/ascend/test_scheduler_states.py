"""The real scheduler with held blocks, which is an outage, and with balance scheduling, which is none."""

import json
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.support import netns
from tests.support.ascend_cluster import MODEL, RANK_PORT, READY_S, build_cluster_file, build_group, running
from tests.support.crowd import crowd
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]
CHECKS = {"rank.progress": {"stall_timeout": "30s"}}
BASES = [f"http://{netns.address(i)}:{RANK_PORT}" for i in range(2)]


def complete(node, base, seconds, **fields):
    status, text = node.request(f"{base}/v1/completions", {"model": MODEL, "prompt": "a", **fields}, seconds)
    return json.loads(text) if status == 200 else None


def test_held_blocks_end_serving_and_restart_the_group(lab):
    args = {"num-gpu-blocks-override": 32, "max-model-len": 2048}
    groups = {
        "prefill": build_group(lab, {"n0": 1}, role="producer", peer="decode", args=args),
        "decode": build_group(lab, {"n1": 1}, role="consumer", peer="prefill"),
    }
    groups = {name: {**group, "kv_connector": {"mooncake": {}}} for name, group in groups.items()}
    with running(build_cluster_file(lab, groups, checks=CHECKS), 2) as cluster:
        node, unfetched = cluster["n0"], {"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
        for _ in range(40):
            if not complete(node, BASES[0], 10, prompt=secrets.token_hex(10), **unfetched):
                break
        reading = parse_engine_metrics(node.request(f"{BASES[0]}/metrics")[1].encode())
        assert reading.cache_usage > 0.95, "a request has waited although blocks are free"
        began = time.monotonic() - 10
        with crowd(5, partial(node.chat, BASES[0], seconds=5)) as results:
            cluster.wait("the headline", lambda: node.status()["service"]["state"] == "not-serving")
            print(f"after {time.monotonic() - began:.0f} s: {node.cli('status').stdout}")
            cluster.wait("the restart", lambda: cluster.list_restarts("prefill"), READY_S)
            print(f"after {time.monotonic() - began:.0f} s: {node.get_restart_cause('prefill')}")
            assert "KV cache" in node.get_restart_cause("prefill")
            assert not any(results)
            cluster.wait("an answer", lambda: any(results), READY_S)
        assert not cluster.list_restarts("decode")


def test_a_rank_that_balance_scheduling_starves_is_not_restarted(lab):
    # With the variable alone, the engines of 0.26 do not exchange their numbers of requests.
    args = {"max-num-seqs": 2, "additional-config": {"enable_balance_scheduling": True}}
    group = build_group(lab, {"n0": 1, "n1": 1}, model="moe", args=args)
    env = {"VLLM_ASCEND_BALANCE_SCHEDULING": "1", "ASCEND_LAB_STEP_SECONDS": "0.1"}
    with running(build_cluster_file(lab, {"serve": group}, env=env, checks=CHECKS), 2) as cluster:
        node = cluster["n0"]
        with ThreadPoolExecutor() as pool:
            long = [pool.submit(complete, node, BASES[0], READY_S, max_tokens=800, ignore_eos=True) for _ in range(2)]
            full = 'vllm:num_requests_running{engine="0",model_name="tiny"} 2'
            cluster.wait("a full rank", lambda: full in node.request(f"{BASES[0]}/metrics")[1])
            assert not node.chat(BASES[1], seconds=45), "the other rank is starved"
            assert node.chat(BASES[1], seconds=READY_S)
            assert [answer.result()["usage"]["completion_tokens"] for answer in long] == [800, 800]
        assert not cluster.list_restarts("serve")
        assert not any(each.find_events("unhealthy") for each in cluster.nodes.values())
