"""Faults of a node with one rank. The service returns each time, without an operator."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.counting_client import open_request
from tests.support.node import RunningNode, yrnode
from tests.support.rank_client import check, generation, hang_and_recover, url
from tests.support.revisions import apply_changes

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
RANK = "rank/serve/0"


@pytest.fixture(scope="module")
def busy_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """While it exists, vLLM finds the memory of its device in use."""
    return tmp_path_factory.mktemp("device") / "busy"


@pytest.fixture(scope="module")
def node(busy_file: Path) -> Iterator[RunningNode]:
    file = node_file(
        ranks=1,
        # The server outlives its engine, as vLLM's does for seconds.
        args={"fake-busy-file": busy_file, "fake-death-linger": 30},
        checks={"rank.health": {"period": "1s", "timeout": "3s"}},
        restarts={"max_delay": "1s", "group_max_delay": "1s"},
    )
    with yrnode(file, ready=True) as found:
        yield found


def count_failures(node: RunningNode) -> int:
    return node.status()["groups"]["serve"]["failures"]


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


def test_starts_that_fail_on_a_busy_device_are_not_counted(node: RunningNode, busy_file: Path) -> None:
    failures, seq = count_failures(node), node.events()[-1]["seq"]
    busy_file.touch()
    os.kill(node.pids()[RANK], signal.SIGKILL)
    node.wait("the reason", lambda: any(e["reason"] == "device-busy" and e["seq"] > seq for e in node.events()))
    busy_file.unlink()
    node.wait_ready()
    assert count_failures(node) == failures + 1


def test_the_death_of_all_processes_is_one_fault_that_is_not_counted(node: RunningNode) -> None:
    failures = count_failures(node)
    node.kill_everything()
    node.start()
    node.wait_ready(150)
    assert len(node.find_events("node-killed")) == 1
    assert node.get_restart_cause().startswith("node n0 ")
    assert (count_failures(node), node.component("etcd")["failures"]) == (failures, 0)
    assert not node.find_events("adopted")
