"""A real decode rank whose worker raises on a prompt survives all that yrnode sends to it."""

import json
import re
import time

import pytest

from tests.support import netns
from tests.support.ascend_cluster import MODEL, RANK_PORT, ROUTER, build_prefill_decode_file, running
from tests.support.rank_client import check

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]
IDLE_S = 300
DECODE = f"http://{netns.address(1)}:{RANK_PORT}"


def count_answers(node):
    lines = re.findall(
        r'^vllm:request_success_total\{.*"length".*\} (\S+)', node.request(f"{DECODE}/metrics")[1], re.M
    )
    return sum(map(float, lines))


def test_no_prompt_reaches_a_consumer(lab, tmp_path):
    (tmp_path / "prompt").write_text("raise")
    with running(build_prefill_decode_file(lab, env={"ASCEND_LAB_FAULTS": str(tmp_path)}), 2) as cluster:
        decode, pids = cluster["n1"], cluster.pids()
        idle_until = time.monotonic() + IDLE_S
        cluster.wait("the end", lambda: time.monotonic() > idle_until or cluster.pids() != pids, IDLE_S + 60)
        assert cluster.pids() == pids
        assert check(decode, "canary", "rank/decode/0")[0] == "ok"
        assert count_answers(decode) > 1
        for node in cluster.nodes.values():
            verified = node.cli("verify", "-o", "json")
            assert verified.returncode == 0, verified
            assert [rank["completion"] for rank in json.loads(verified.stdout)["ranks"].values()] == ["ok"]
        assert cluster["n0"].chat(ROUTER) == "aaaa"
        assert cluster.pids() == pids

        # The fault was on all the time.
        decode.request(f"{DECODE}/v1/completions", {"model": MODEL, "prompt": "an ordinary prompt", "max_tokens": 1})
        cluster.wait("a restart", lambda: cluster.list_restarts("decode"), 120)
