"""A data-parallel group of real vLLM ranks on two nodes restarts as a whole.

It runs in headless mode, so only the first node has an API server.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator

import pytest

from tests.support import vllm
from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file
from tests.support.forking_vllm import build_forking_env
from yrnode.process import process_table

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(900)]
NODES = 2
READY_S = 600.0


@pytest.fixture(scope="module")
def two() -> Iterator[RunningCluster]:
    file = vllm.with_vllm(cluster_file(NODES), build_forking_env(), model="tiny-moe", mode="headless")
    with cluster(file, NODES) as found:
        began = time.monotonic()
        found.wait_ready(READY_S)
        print(f"\nboth nodes ready after {time.monotonic() - began:.0f} s")
        yield found


def ranks(two: RunningCluster) -> dict[str, int]:
    return two.pids("rank/")


def assert_serving(two: RunningCluster) -> None:
    """The head answers several requests, so that each engine gets some."""
    for _ in range(4):
        assert vllm.ask(vllm.url(two["n0"], "rank/serve/0"), 60)["usage"]["completion_tokens"] == 4


def test_both_ranks_serve(two: RunningCluster) -> None:
    assert_serving(two)


def test_a_killed_worker_on_the_second_node_restarts_both_ranks(two: RunningCluster) -> None:
    """They restart together, once, and no other component does."""
    before, old, n = two.pids(), ranks(two), two.get_running_generation()
    members = [p for leader in old.values() for p in vllm.session(leader)]
    two.wait("all processes known", lambda: "Worker" in vllm.check(two["n1"], "rank/serve/1", "processes")[1])
    worker, began = vllm.member(two["n1"], "rank/serve/1", "VLLM::Worker"), time.monotonic()
    os.kill(worker.pid, signal.SIGKILL)
    two.wait("the restart", lambda: any(g > n for g, _ in two.get_generations()), 60)
    seen = time.monotonic() - began
    two.wait(
        "both serving",
        lambda: (
            two.get_generations() == {(n + 1, "running")} and all(x.status()["ready"] for x in two.nodes.values())
        ),
        READY_S,
    )
    print(f"\ndetected after {seen:.1f} s, both serve again after {time.monotonic() - began:.0f} s")
    cause = two["n1"].get_restart_cause()
    assert "rank/serve/1" in cause
    assert str(worker.pid) in cause
    after = two.pids()
    assert [name for name in old if after[name] == old[name]] == []
    assert {k: after[k] for k in before if k not in old} == {k: before[k] for k in before if k not in old}
    assert [str(p) for p in members if process_table.is_running(p)] == []
    starts = [
        e for x in two.nodes.values() for e in x.events() if e["type"] == "starting" and e["generation"] == n + 1
    ]
    assert sorted(e["target"] for e in starts if e["target"].startswith("rank/")) == ["rank/serve/0", "rank/serve/1"]
    assert_serving(two)


def test_both_nodes_stop_without_leftovers(two: RunningCluster) -> None:
    for node in two.nodes.values():
        assert node.stop(120) == 0
        assert node.left() == []
