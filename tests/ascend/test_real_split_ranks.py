"""A real rank on two nodes, and a real server with vLLM's own number of API servers."""

import os
import signal
from pathlib import Path

import pytest

from tests.support import netns
from tests.support.ascend_cluster import RANK_PORT, READY_S, build_cluster_file, build_group, running
from tests.support.split_ranks import expect_one_restart, find_worker

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]

URL = f"http://{netns.address(0)}:{RANK_PORT}"


def test_the_second_half_of_a_rank_is_killed_and_both_restart_once(lab):
    group = build_group(lab, {"n0": 1, "n1": 1}, model="dense", nodes_per_rank=2, tensor_parallel=2)
    with running(build_cluster_file(lab, {"serve": group}), 2) as cluster:
        assert cluster["n1"].chat(URL) == "aaaa"
        pid = cluster["n1"].pids()["rank/serve/0.1"]
        worker = find_worker(pid)
        with expect_one_restart(cluster, "rank/serve/0.1 on n1", seconds=READY_S):
            os.kill(pid, signal.SIGKILL)
        assert not os.path.exists(f"/proc/{worker}/exe")
        assert cluster["n1"].chat(URL) == "aaaa"


def test_one_of_several_api_servers_is_reported_when_frozen_and_restarts_the_group_when_dead(lab, tmp_path):
    (tmp_path / "vllm.yaml").write_text("served-model-name: heron\n")
    args = {"api-server-count": False, "served-model-name": False, "config": str(tmp_path / "vllm.yaml")}
    group = build_group(lab, {"n0": 2}, model="dense", mode="headless", args=args)
    with running(build_cluster_file(lab, {"serve": group}), 1) as cluster:
        node = cluster["n0"]
        assert node.chat(URL, "heron") == "aaaa"
        assert node.component("rank/serve/0")["checks"]["canary"]["status"] == "ok"
        metrics = set(Path(cluster.dir, "n0/run/rank-serve-0").glob("*.db"))
        assert metrics
        api_server = find_worker(node.pids()["rank/serve/0"], "VLLM::API")
        os.kill(api_server, signal.SIGSTOP)
        node.wait("the problem", lambda: f"pid {api_server} (VLLM::APIServer, state T)" in node.cli("status").stdout)
        # The servers share one listening socket, so the other one gets every new connection.
        assert [node.chat(URL, "heron") for _ in range(10)] == ["aaaa"] * 10
        assert cluster.get_running_generation() == 1
        with expect_one_restart(cluster, "rank/serve/0", seconds=READY_S):
            os.kill(api_server, signal.SIGKILL)
        assert not any(file.exists() for file in metrics)
        assert node.chat(URL, "heron") == "aaaa"
