"""Faults of a node with one rank. No number of them ends the service: it returns each time, without an operator."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.programs.test_busy_devices import NPU_SMI
from tests.support.cluster_file import node_file
from tests.support.counting_client import open_request
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import check, generation, hang_and_recover, url
from tests.support.revisions import apply_changes
from yrnode.programs.vllm.lifecycle.devices import READ_PERIOD_S

pytestmark = pytest.mark.long
RANK = "rank/serve/0"
BUSY_S = 5


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tools")
    (directory / "npu-smi").write_text(f'#!/bin/sh\n[ -e "$0.busy" ] && used=62498 || used=3400{NPU_SMI}')
    (directory / "npu-smi").chmod(0o755)
    return directory


@pytest.fixture(scope="module")
def node(tools: Path) -> Iterator[RunningNode]:
    file = node_file(
        ranks=1,
        # The server outlives its engine, as vLLM's does for seconds.
        args={"fake-busy-file": tools / "vllm.busy", "fake-death-linger": 30},
        checks={"rank.health": {"period": "1s", "timeout": "3s"}},
        restarts={"max_delay": "1s", "group_max_delay": "1s"},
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
    failures = count_failures(node)
    for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM, signal.SIGKILL):
        inject_fault(node, RANK, number)
        node.wait_ready()
    assert count_failures(node) == failures + 4


def test_the_exception_of_an_engine_is_the_cause_of_the_restart(node: RunningNode) -> None:
    before = generation(node)
    node.wait("the engine's processes", lambda: check(node, "processes", RANK)[0] == "ok")
    with open_request(url(node, RANK), prompt="[fake:crash]", max_tokens=1):
        _, restart = hang_and_recover(node, before, 60)
    assert "RuntimeError: the device has failed" in restart["detail"]


def test_a_frozen_rank_restarts_only_when_only_exits_is_off(node: RunningNode) -> None:
    before, pids = generation(node), node.pids()
    apply_changes(node, {"restarts.only_exits": True})
    node.wait("the notice", lambda: any(n["kind"] == "only-exits" for n in node.status()["config"]["notices"]))
    assert not any(target["pending"] for target in node.status()["config"]["targets"])
    assert "restarts.only_exits is on" in node.cli("drill", "freeze", RANK, "--yes").stderr
    os.kill(pids[RANK], signal.SIGSTOP)
    node.wait("the verdict", lambda: any(p["kind"] == "restart-withheld" for p in node.status()["problems"]))
    text = node.cli("status").stdout
    assert "NOT SERVING" in text
    assert "yrnode restart serve" in text
    assert node.pids() == pids
    apply_changes(node, {"restarts.only_exits": False})
    node.wait("the restart", lambda: generation(node) == before + 1 and node.status()["ready"])


@pytest.mark.parametrize("reporters", [("npu-smi", "vllm"), ("vllm",)], ids="+".join)
def test_a_busy_device_is_awaited_and_not_counted(node: RunningNode, tools: Path, reporters: tuple[str, ...]) -> None:
    failures, starts, seq = count_failures(node), node.component(RANK)["restarts"], node.events()[-1]["seq"]
    time.sleep(READ_PERIOD_S)  # an earlier result of npu-smi is valid for so long
    for name in reporters:
        (tools / f"{name}.busy").touch()
    inject_fault(node, RANK)
    node.wait("the reason", lambda: any(e["reason"] == "device-busy" and e["seq"] > seq for e in node.events()))
    time.sleep(BUSY_S)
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
