"""Decode ranks that die of an ordinary prompt start, are tested, and are healed."""

from __future__ import annotations

import signal

import psutil
import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.rank_client import check

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
RANK = "rank/decode/0"


def create_file() -> ClusterFile:
    first = free_everywhere(2, 6)
    common = {"port": first + 4, "kv_connector": {"mooncake": {}}}
    args = {"fake-decode-only": True, "shutdown-timeout": 1}
    groups = {
        "prefill": fake_group({"n0": 1}, role="producer", peer="decode", **common),
        "decode": fake_group({"n1": 2}, role="consumer", peer="prefill", mode="headless", args=args, **common),
    }
    return cluster_file(2, first=first, groups=groups, checks={"rank.canary": {"period": "1s"}})


def freeze_engine(pid: int) -> None:
    engine = next(child for child in psutil.Process(pid).children(recursive=True) if "EngineCor" in child.name())
    engine.send_signal(signal.SIGSTOP)


def test_decode_is_tested_through_prefill_and_starts_without_it() -> None:
    with cluster(create_file(), 2) as nodes:
        decode = nodes["n1"]
        nodes.wait("a test", lambda: nodes.is_serving("decode") and check(decode, "canary", RANK)[0] == "ok", 120)
        verified = decode.cli("verify")
        assert verified.returncode == 0, verified
        assert nodes.get_running_generation("decode") == 1

        freeze_engine(decode.pids()[RANK])
        nodes.wait("a restart", lambda: nodes.get_generations("decode") == {(2, "running")}, 120)
        assert "frozen" in decode.get_restart_cause("decode")
        nodes.wait_ready()

        assert decode.cli("stop", "prefill", "--yes").returncode == 0
        assert decode.cli("restart", "decode", "--yes", timeout=120).returncode == 0
        nodes.wait("a restart", lambda: nodes.get_generations("decode") == {(3, "running")}, 120)
        decode.wait("a start", lambda: decode.component(RANK)["state"] == "ready", 120)
        decode.wait("its report", lambda: "no prefill rank is ready" in check(decode, "canary", RANK)[1])

        assert decode.cli("start", "prefill", "--yes", timeout=120).returncode == 0
        decode.wait("a test again", lambda: check(decode, "canary", RANK)[0] == "ok", 120)
        assert nodes.get_running_generation("decode") == 3
