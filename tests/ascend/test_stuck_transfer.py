"""Transfers that do not end, on a real decode engine."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import netns
from tests.support.ascend_cluster import MODEL, RANK_PORT, ROUTER, build_prefill_decode_file, running
from yrnode.injected.middleware.stalls import NAME_HEADER

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1500)]


def test_lost_transfers_are_repeated_until_their_blocks_fill_the_cache(lab, tmp_path):
    changes = {
        "router": {"node": "n0", "port": 8000, "kind": "relay", "prefill": "prefill", "decode": "decode"},
        "checks": {"rank.progress": {"stall_timeout": "25s"}},
        "groups.decode.env": {"ASCEND_LAB_FAULTS": str(tmp_path)},
        "groups.decode.args.num-gpu-blocks-override": 80,
    }
    fault = tmp_path / "receipt"
    with ThreadPoolExecutor() as pool, running(build_prefill_decode_file(lab).changed(changes), 2) as cluster:
        node = cluster["n0"]

        def send(tokens, **fields):
            body = {"model": MODEL, "prompt": tokens, "max_tokens": 4, "request_id": f"lossy{tokens[0]}", **fields}
            return pool.submit(node.request, f"{ROUTER}/v1/completions", body, 300)

        def read_problems():
            status = node.status()
            assert status["service"]["state"] == "serving", status["problems"]
            return json.dumps(status["problems"])

        node.wait("SERVING", lambda: node.status()["service"]["state"] == "serving")
        # Prefill answers this as a replica would, and takes longer than the stall limit.
        long_body = {"model": MODEL, "prompt": "long", "max_tokens": 1500}
        prefill = f"http://{netns.address(0)}:{RANK_PORT}/v1/completions"
        long_answer = pool.submit(node.request, prefill, long_body, 300, {NAME_HEADER: "hash long"})
        fault.write_text("bad")
        answers = [send([10] * 300), send([11] * 300, n=2), send([12] * 300, stream=True)]
        node.wait("the problem", lambda: "3 requests are waiting for KV blocks that prefill no" in read_problems())
        print(node.cli("status").stdout)
        fault.unlink()
        node.wait("the responses", lambda: read_problems() and all(answer.done() for answer in answers))
        results = [answer.result() for answer in answers]
        texts = [(status, "".join(re.findall(r'"text":"(\w*)"', body))) for status, body in results]
        assert texts == [(200, "aaaa"), (200, "aaaa" * 2), (200, "aaaa")]
        assert "a" * 1500 in long_answer.result()[1]
        assert cluster.get_generations("decode") == {(1, "running")}

        # vLLM keeps the blocks of a transfer that has not ended, so this repetition finds no room.
        fault.write_text("bad")
        send([13] * 7500)
        node.wait("the restart", lambda: cluster["n1"].status()["groups"]["decode"]["generation"] == 2, 150)
        print(cluster["n1"].tail())
