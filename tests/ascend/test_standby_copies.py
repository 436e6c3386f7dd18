"""A rank of the real vllm-ascend restarts from its standby, and none of its processes imports vLLM again."""

import os
import signal
from pathlib import Path

import pytest

from tests.support import vllm
from tests.support.ascend import STANDBY_ENV
from tests.support.ascend_cluster import RANK_PORT, READY_S, build_cluster_file, build_group, running
from tests.support.netns import address
from yrnode.programs.vllm.checks.engine_processes import TITLE

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]

RANK = "rank/serve/0"


def read_stack_address(pid):
    """Each new program gets a random one."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[25]


def test_engine_and_worker_are_copies_of_the_standby(lab):
    group = build_group(lab, {"n0": 1}, args={"distributed-executor-backend": "mp"}, standby=True)
    with running(build_cluster_file(lab, {"serve": group}, env=STANDBY_ENV, quick=False), 1) as cluster:
        node = cluster["n0"]
        node.wait(
            "the standby", lambda: (node.component(RANK).get("standby") or {}).get("state") == "waiting", READY_S
        )
        standby = node.component(RANK)["standby"]["pid"]
        os.kill(vllm.member(node, RANK, "EngineCor").pid, signal.SIGKILL)
        node.wait("the restart", lambda: node.pids()[RANK] == standby and node.status()["ready"], READY_S)
        assert node.chat(f"http://{address(0)}:{RANK_PORT}") == "aaaa"
        log = next(cluster.dir.rglob("rank-serve-0.log")).read_text()
        assert [line for line in log.splitlines() if "yrnode: " in line and "import" in line] == []
        engine, worker = (vllm.member(node, RANK, title) for title in (f"{TITLE}EngineCor", f"{TITLE}Worker"))
        assert (engine.ppid, worker.ppid) == (standby, engine.pid)
        assert read_stack_address(standby) == read_stack_address(engine.pid) == read_stack_address(worker.pid)
