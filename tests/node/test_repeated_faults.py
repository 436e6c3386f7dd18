"""No number of faults at run time ends a service: it returns each time, without an operator."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import cluster_file, node_file
from tests.support.node import RunningNode, yrnode
from yrnode.programs.vllm.lifecycle.devices import READ_PERIOD_S

pytestmark = pytest.mark.long
RANK = "rank/serve/0"
NPU_SMI = """#!/bin/sh
[ -e "$0.busy" ] && used=62498 || used=3400
echo "| 0     910B3     | OK            | 166.9       38         0    / 0      |"
echo "| 0               | 0000:9B:00.0  | 0           0    / 0   $used/ 65536  |"
echo "| NPU     Chip    | Process id    | Process name  | Process memory(MB)   |"
echo "| 0       0       | 4711          | python        | 59000                |"
"""


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tools")
    (directory / "npu-smi").write_text(NPU_SMI)
    (directory / "npu-smi").chmod(0o755)
    return directory


@pytest.fixture(scope="module")
def node(tools: Path) -> Iterator[RunningNode]:
    file = node_file(
        ranks=1,
        args={"fake-busy-file": tools / "vllm.busy"},
        restarts={"max_delay": "2s", "group_max_delay": "2s"},
        env={"PATH": f"{tools}:${{PATH}}"},
    )
    with yrnode(file, ready=True) as found:
        yield found


def inject_fault(node: RunningNode, name: str, number: int = signal.SIGKILL) -> None:
    pid = node.pids()[name]
    os.kill(pid, number)
    node.wait(f"the end of {name}", lambda: node.pids()[name] != pid)


def count_failures(node: RunningNode) -> int:
    return node.status()["groups"]["serve"]["failures"]


def test_a_group_serves_again_after_each_of_four_faults(node: RunningNode) -> None:
    for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM, signal.SIGKILL):
        inject_fault(node, RANK, number)
        node.wait_ready()
    assert count_failures(node) == 4


@pytest.mark.parametrize("busy_s", [5, pytest.param(60, marks=pytest.mark.slow)])
@pytest.mark.parametrize("reporters", [("npu-smi", "vllm"), ("vllm",)], ids="+".join)
def test_a_busy_device_is_awaited_and_not_counted(
    node: RunningNode, tools: Path, reporters: tuple[str, ...], busy_s: int
) -> None:
    failures, starts, seq = count_failures(node), node.component(RANK)["restarts"], node.events()[-1]["seq"]
    ready_at = time.monotonic()
    node.wait("the expiry of npu-smi's last result", lambda: time.monotonic() > ready_at + READ_PERIOD_S)
    for name in reporters:
        (tools / f"{name}.busy").touch()
    inject_fault(node, RANK)
    node.wait("the reason", lambda: any(e["reason"] == "device-busy" and e["seq"] > seq for e in node.events()))
    free_at = time.monotonic() + busy_s
    node.wait("the end of the use", lambda: time.monotonic() > free_at, busy_s + 10)
    if "npu-smi" in reporters:
        assert "pid 4711" in node.component(RANK)["reason"]
        assert node.component(RANK)["restarts"] == starts
    for name in reporters:
        (tools / f"{name}.busy").unlink()
    node.wait_ready()
    assert count_failures(node) == failures + 1


def test_the_only_etcd_returns_after_each_of_seven_deaths(node: RunningNode) -> None:
    rank = node.pids()[RANK]
    for _ in range(7):
        inject_fault(node, "etcd")
        node.wait_ready()
    assert (node.component("etcd")["failures"], node.pids()[RANK]) == (7, rank)


def test_the_death_of_all_processes_is_one_fault_that_is_not_counted(node: RunningNode) -> None:
    failures = count_failures(node)
    for count in (1, 2, 3):
        node.kill_everything()
        node.start()
        node.wait_ready(150)
        assert len(node.find_events("node-killed")) == count
        assert node.get_restart_cause().startswith("node n0 ")
    assert (count_failures(node), node.component("etcd")["failures"]) == (failures, 0)
    assert not node.find_events("adopted")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.heavy
def test_workers_are_not_blamed_for_stalls_of_etcd() -> None:
    with cluster(cluster_file(2, cache=True), 2, ready=True) as nodes:
        ranks, etcd = nodes.pids("rank"), nodes["n0"].pids()["etcd"]
        assert nodes["n0"].cli("pause", "etcd", "--yes").returncode == 0
        for stall_s in (8, 20, 40):
            os.kill(etcd, signal.SIGSTOP)
            time.sleep(stall_s)
            os.kill(etcd, signal.SIGCONT)
            stable_at = time.monotonic() + 20
            nodes.wait("the recovery", lambda at=stable_at: time.monotonic() > at and nodes.is_serving(), 240)
            print(f"stall of {stall_s} s: ready {time.monotonic() - stable_at + 20:.0f} s later at the latest")
        print(*(node.tail() for node in nodes.nodes.values()))
        assert nodes.pids("rank") == ranks
        assert [node.component("worker")["failures"] for node in nodes.nodes.values()] == [0, 0]
