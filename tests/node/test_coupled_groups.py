"""Prefill and decode that restart together: two daemons, a group on each, and a real etcd."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file, fake_group, free_everywhere
from tests.support.keys import reset_failures, stored

pytestmark = pytest.mark.long
GROUPS = ("prefill", "decode", "apart")


@pytest.fixture(scope="module")
def pair() -> Iterator[RunningCluster]:
    port = free_everywhere(2, 2)
    groups = {
        "prefill": fake_group({"n0": 1}, port, restart_with=["decode"]),
        "decode": fake_group({"n1": 1}, port),
        "apart": fake_group({"n1": 1}, port + 1, devices={"n1": [7]}),
    }
    with cluster(cluster_file(2, groups=groups), 2) as found:
        found.wait_ready(120)
        yield found


def get_generations(c: RunningCluster) -> dict[str, int]:
    """The generation of each group, according to etcd."""
    return {name: stored(c["n0"], name)["generation"] for name in GROUPS}


def all_serving(c: RunningCluster) -> bool:
    states = {stored(c["n0"], name)["state"] for name in GROUPS}
    return states == {"running"} and all(n.status()["ready"] for n in c.nodes.values())


@pytest.fixture
def serving(pair: RunningCluster) -> RunningCluster:
    pair.wait("order", lambda: all_serving(pair), 60)
    return pair


@pytest.mark.parametrize(("node", "group", "other"), [("n0", "prefill", "decode"), ("n1", "decode", "prefill")])
def test_a_failure_of_one_group_restarts_both_once(
    serving: RunningCluster, node: str, group: str, other: str
) -> None:
    """Although no node has ranks of both."""
    before, pids = get_generations(serving), serving.pids()
    os.kill(pids[f"{node} rank/{group}/0"], signal.SIGKILL)
    serving.wait("both again", lambda: get_generations(serving)[other] > before[other] and all_serving(serving), 60)
    assert get_generations(serving) == {**before, group: before[group] + 1, other: before[other] + 1}
    after = serving.pids()
    changed = {name for name in pids if after[name] != pids[name]}
    assert changed == {"n0 rank/prefill/0", "n1 rank/decode/0"}
    records = {name: stored(serving["n0"], name) for name in (group, other)}
    assert (records[group]["failures"], records[other]["cause"]["reason"]) == (1, "coupled")
    assert records[other]["failures"] == 0
    reset_failures(serving[node], group)


def test_a_restart_names_the_coupled_group(serving: RunningCluster) -> None:
    before = get_generations(serving)
    done = serving["n1"].cli("restart", "decode", "--yes")
    assert done.returncode == 0
    assert "prefill" in done.stdout
    serving.wait(
        "both again", lambda: get_generations(serving)["prefill"] > before["prefill"] and all_serving(serving), 60
    )
    assert get_generations(serving) == {**before, "prefill": before["prefill"] + 1, "decode": before["decode"] + 1}


def test_a_stopped_group_is_not_started_by_its_coupled_group(serving: RunningCluster) -> None:
    assert serving["n1"].cli("stop", "decode", "--yes").returncode == 0
    stopped = lambda: serving["n1"].component("rank/decode/0").get("state") == "stopped"  # noqa: E731
    serving.wait("decode stopped", stopped, 60)
    serving.wait("prefill serves", lambda: stored(serving["n0"], "prefill")["state"] == "running", 60)
    serving["n0"].wait("prefill ready", lambda: serving["n0"].status()["ready"], 60)
    before = get_generations(serving)
    os.kill(serving.pids()["n0 rank/prefill/0"], signal.SIGKILL)
    serving.wait(
        "the next generation of prefill",
        lambda: stored(serving["n0"], "prefill")["generation"] == before["prefill"] + 1,
        60,
    )
    serving["n0"].wait("prefill ready", lambda: serving["n0"].status()["ready"], 60)
    assert get_generations(serving) == {**before, "prefill": before["prefill"] + 1}
    assert stopped()
    assert serving["n1"].cli("start", "decode", "--yes", "-o", "json").returncode == 0
    serving.wait("order", lambda: all_serving(serving), 60)
    assert json.loads(serving["n1"].cli("status", "-o", "json").stdout)["ready"]
