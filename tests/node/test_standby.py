"""`standby: true`: after a fault the ranks start from processes that have already imported vLLM."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support import vllm
from tests.support.accounts import opened, system_users, users_of
from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import read_command_line, run_command
from yrnode.process import instance_record, process_table

RANKS = FIRST, SECOND = "rank/serve/0", "rank/serve/1"


def wait_for_standbys(node: RunningNode, seconds: float = 90) -> dict[str, int]:
    def find() -> dict[str, int]:
        found = {rank: node.component(rank).get("standby") for rank in RANKS}
        are_waiting = all(standby and standby["state"] == "waiting" for standby in found.values())
        return {rank: standby["pid"] for rank, standby in found.items()} if are_waiting else {}

    return node.wait("waiting standbys", find, seconds)


def kill_engine(node: RunningNode, seconds: float = 90) -> dict[str, int]:
    """Return the pids of the next generation."""
    generation = vllm.generation(node)
    os.kill(vllm.member(node, SECOND, "EngineCor").pid, signal.SIGKILL)
    node.wait("restart", lambda: all(node.component(rank)["generation"] > generation for rank in RANKS), seconds)
    node.wait_ready(seconds)
    assert vllm.generation(node) == generation + 1
    return {rank: node.pids()[rank] for rank in RANKS}


def check_instances(node: RunningNode) -> None:
    for rank in RANKS:
        record = instance_record.load_record(instance_record.get_record_path(node.dir / "run", rank))
        assert {process_table.read_marks(p.pid) for p in vllm.session(record.main.pid)} == {record.marks}
        assert record.started_ticks > record.main.start_ticks
        assert f"--data-parallel-rank {rank[-1]}" in read_command_line(record.main.pid)
    node.wait("known engines", lambda: all(vllm.check(node, rank, "processes")[0] == "ok" for rank in RANKS))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_standbys_from_start_to_shutdown() -> None:
    user, other_user, *_ = system_users()
    file = node_file().changed({"groups.serve.standby": True, "groups.serve.user": user})
    with yrnode(file, start=False) as node:
        node.start(prefix=opened(node))
        standbys = wait_for_standbys(node)
        assert set(users_of(standbys).values()) == {user}
        assert node.component(FIRST)["standby"]["memory_bytes"] > 1024**2
        assert node.get("/metrics")[1].count("yrnode_standby_resident_bytes{") == 2
        assert "standby waiting" in node.cli("status").stdout
        assert kill_engine(node) == standbys
        check_instances(node)

        # Neither `clean` nor a new daemon ends a standby, or a rank that was one.
        standbys, pids = wait_for_standbys(node), node.pids()
        node.kill()
        assert f"{FIRST}.standby" in node.cli("clean", "--yes").stdout
        node.start(prefix=opened(node))
        node.wait_ready()
        assert (wait_for_standbys(node), node.pids()) == (standbys, pids)

        # A lost standby is no failure, and is not replaced.
        os.kill(standbys[FIRST], signal.SIGKILL)
        node.wait("no standby", lambda: node.component(FIRST)["standby"] is None)
        runs = node.component(FIRST)["checks"]["engine"]["run_count"]
        node.wait("more checks", lambda: node.component(FIRST)["checks"]["engine"]["run_count"] > runs + 1)
        assert (node.component(FIRST)["standby"], node.pids()) == (None, pids)
        assert kill_engine(node)[SECOND] == standbys[SECOND]
        assert not any(vllm.session(pids[rank]) for rank in RANKS)

        # One rank is removed, and the other one gets another user.
        standbys = wait_for_standbys(node)
        node.config.write_text(str(file.changed({"groups.serve.ranks.n0": 1, "groups.serve.user": other_user})))
        run_command(node, "apply")
        run_command(node, "rollout", "serve", "--yes")
        node.wait("end of the standbys", lambda: not any(map(vllm.session, standbys.values())))
        node.wait("the reason", lambda: "user changed" in node.output.read_text())

        pid = node.wait("a standby", lambda: node.component(FIRST)["standby"])["pid"]
        run_command(node, "stop", "serve", "--yes")
        node.wait("end of the standby", lambda: not vllm.session(pid) and not node.component(FIRST)["standby"])
        run_command(node, "start", "serve")
        node.wait("a standby", lambda: node.component(FIRST)["standby"])
        assert node.stop() == 0
        assert node.left() == []
        assert not list(node.dir.glob("run/*standby*"))
