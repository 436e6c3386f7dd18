"""Several daemons with real etcd and real workers, and one rank of a data-parallel group on each node.

YRNODE_TEST_NODES sets the number of nodes (default: 5). The tests share one cluster, which serves at the end of each.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import yrnode
from tests.support.cluster import RunningCluster, cluster, cluster_of
from tests.support.etcd_restore import copy_store, put_back
from tests.support.keys import stored
from tests.support.node import RunningNode
from tests.support.waiting import repeat_for

NODES = int(os.environ.get("YRNODE_TEST_NODES", "5"))
LEASE_S = 5.0
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def whole() -> Iterator[RunningCluster]:
    # longer than all outages here: after it, a worker exits if another one reaches etcd before it
    text = cluster_of(NODES).replace("node_dead_timeout: 10s", "node_dead_timeout: 60s")
    with cluster(text, NODES) as found:
        found.wait_ready(60 + 20 * NODES)
        yield found


@pytest.fixture
def serving(whole: RunningCluster) -> RunningCluster:
    """The cluster of all tests, when it is serving again and has no failures that count."""
    whole.wait("all serving", whole.is_serving, 120)
    if whole["n0"].status()["groups"]["serve"]["failures"]:
        n = whole.get_running_generation()
        assert whole["n0"].cli("restart", "serve", "--yes").returncode == 0
        wait_for_generation(whole, n + 1)
    return whole


def rank(i: int) -> str:
    return f"n{i} rank/serve/{i}"


def wait_for_generation(c: RunningCluster, n: int, seconds: float = 90.0) -> None:
    c.wait(f"generation {n} serving", lambda: c.is_serving() and c.get_generations() == {(n, "running")}, seconds)


def check_others_unchanged(before: dict[str, int], after: dict[str, int]) -> None:
    kept = {name: pid for name, pid in before.items() if " rank/" not in name}
    assert {name: after.get(name) for name in kept} == kept


def check_all_ranks_restarted(before: dict[str, int], after: dict[str, int]) -> None:
    ranks = [name for name in before if " rank/" in name]
    assert [name for name in ranks if after[name] == before[name]] == []


def check_nothing_restarts(c: RunningCluster, before: dict[str, int], n: int, seconds: float) -> None:
    """For this time, all nodes serve the same generation with the same processes."""
    for _ in repeat_for(seconds):
        assert c.get_generations() <= {(n, "running")}
    assert c.pids() == before


def test_all_nodes_see_each_other(serving: RunningCluster) -> None:
    for name, node in serving.nodes.items():
        s = node.status()
        assert {peer for peer, p in s["peers"].items() if p["up"]} == set(serving.nodes) - {name}
        assert [p["differences"] for p in s["peers"].values()] == [[]] * (NODES - 1)
        assert s["groups"]["serve"]["phases"] == dict.fromkeys(serving.nodes, "ready")
        assert s["groups"]["cache"]["phases"] == dict.fromkeys(serving.nodes, "ready")


def test_a_killed_rank_restarts_the_group_once(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    os.kill(before[rank(1)], signal.SIGKILL)
    began = time.monotonic()
    wait_for_generation(serving, n + 1)
    print(f"\n{NODES} nodes: one rank killed, all serve again after {time.monotonic() - began:.1f} s")
    check_all_ranks_restarted(before, serving.pids())
    check_others_unchanged(before, serving.pids())
    assert serving.list_restarts().count(n + 1) == 1
    causes = [node.get_restart_cause() for node in serving.nodes.values()]
    assert all("rank/serve/1" in cause and "SIGKILL" in cause for cause in causes)


def test_two_ranks_that_are_killed_together_cause_one_restart(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    for i in (0, 2):
        os.kill(before[rank(i)], signal.SIGKILL)
    wait_for_generation(serving, n + 1)
    check_others_unchanged(before, serving.pids())
    assert serving.list_restarts().count(n + 1) == 1


@pytest.mark.parametrize("state", ["stopping", "running"])
def test_a_daemon_that_is_killed_during_a_restart(serving: RunningCluster, state: str) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    os.kill(before[rank(1)], signal.SIGKILL)
    node = serving["n2"]
    node.wait(f"generation {n + 1} {state}", lambda: (n + 1, state) == get_serve_state(node), 60)
    if state == "running":
        # Between the record of a start and its process, the next daemon must assume that the rank has exited.
        node.wait("its rank", lambda: node.pids()["rank/serve/2"] not in (None, before[rank(2)]))
    node.kill()
    node.start()
    wait_for_generation(serving, n + 1)
    check_others_unchanged(before, serving.pids())


def get_serve_state(node: RunningNode) -> tuple[int, str]:
    g = node.status()["groups"].get("serve")
    return (g["generation"], g["state"]) if g else (0, "")


def test_a_daemon_that_is_down_for_longer_than_its_lease_causes_no_restart(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    serving["n1"].kill()
    gone = time.monotonic()
    serving.wait("n1 absent", lambda: serving["n0"].status()["peers"]["n1"]["up"] is False, 20)
    print(f"\na killed daemon is absent for the others after {time.monotonic() - gone:.1f} s")
    time.sleep(max(0.0, gone + 2 * LEASE_S + 4 - time.monotonic()))
    assert {get_serve_state(serving[n_]) for n_ in serving.nodes if n_ != "n1"} == {(n, "running")}
    serving["n1"].start()
    serving.wait("all serving", serving.is_serving, 60)
    check_nothing_restarts(serving, before, n, 3)


def test_a_reboot_restarts_the_group_once(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    node = serving["n1"]
    node.kill()
    records = list((node.dir / "n1/run").glob("*.json")) + list((node.dir / "n1/run").glob("*/*.json"))
    for name, pid in before.items():
        if name.startswith("n1 "):
            os.killpg(pid, signal.SIGKILL)
    for path in records:
        data = json.loads(path.read_text())
        if "boot_id" in data:
            path.write_text(json.dumps({**data, "boot_id": "another"}))
    node.start()
    wait_for_generation(serving, n + 1)
    mine = [e for e in serving.list_restarts() if e == n + 1]
    assert len(mine) == 1


def test_an_outage_of_etcd_longer_than_the_lease_causes_no_restart(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    master = serving["n0"]
    assert master.cli("stop", "etcd", "--yes").returncode == 0
    serving.wait("etcd stopped", lambda: master.component("etcd")["state"] == "stopped", 30)
    time.sleep(2 * LEASE_S + 2)
    assert serving["n1"].status()["etcd"]["available"] is False
    assert serving["n1"].status()["peers"]["n0"]["up"] is None
    assert master.cli("start", "etcd", "--yes").returncode == 0
    serving.wait("all serving", serving.is_serving, 90)
    del before["n0 etcd"]
    after = serving.pids()
    del after["n0 etcd"]
    assert after == before
    assert serving.get_running_generation() == n
    for _ in repeat_for(3 * LEASE_S):
        assert serving.get_generations() == {(n, "running")}


def test_etcd_is_killed_during_a_restart(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    os.kill(before[rank(2)], signal.SIGKILL)
    os.kill(before["n0 etcd"], signal.SIGKILL)
    wait_for_generation(serving, n + 1)
    workers = {k: v for k, v in before.items() if k.endswith(" worker")}
    assert {k: serving.pids()[k] for k in workers} == workers


def test_an_empty_etcd_restarts_the_workers_but_no_rank(serving: RunningCluster) -> None:
    before, n = serving.pids("rank"), serving.get_running_generation()
    cache = serving["n0"].status()["groups"]["cache"]["generation"]
    master = serving["n0"]
    assert master.cli("stop", "etcd", "--yes").returncode == 0
    serving.wait("etcd stopped", lambda: master.component("etcd")["state"] == "stopped", 30)
    shutil.rmtree(serving.dir / "n0/state/etcd")
    began = time.monotonic()
    assert master.cli("start", "etcd", "--yes").returncode == 0
    serving.wait(
        "the next generation of the cache group",
        lambda: serving.get_generations("cache") == {(cache + 1, "running")},
        90,
    )
    serving.wait("all serving", serving.is_serving, 120)
    print(f"\n{NODES} nodes: etcd emptied, the cache works again after {time.monotonic() - began:.1f} s")
    assert serving.pids("rank") == before
    # the generation is not reset
    assert serving.get_running_generation() == n
    assert master.cli("verify", timeout=60).returncode == 0


def test_a_frozen_etcd_restarts_alone_with_its_data(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    os.kill(before["n0 etcd"], signal.SIGSTOP)
    serving.wait("etcd's next instance", lambda: serving.pids().get("n0 etcd") not in (None, before["n0 etcd"]), 60)
    serving.wait("all serving", serving.is_serving, 60)
    after = serving.pids()
    assert {k: v for k, v in after.items() if k != "n0 etcd"} == {k: v for k, v in before.items() if k != "n0 etcd"}
    assert serving.get_running_generation() == n


def test_etcd_is_restored_from_an_older_backup(serving: RunningCluster, tmp_path: Path) -> None:
    """Ranks keep running, the generation is not reset, and an operator's request is restored."""
    copy, n = tmp_path / "copy.db", serving.get_running_generation()
    copy_store(serving["n0"], copy)
    assert serving["n1"].cli("restart", "serve", "--yes").returncode == 0
    wait_for_generation(serving, n + 1)
    assert serving["n1"].cli("pause", "serve", "--yes").returncode == 0
    before = serving.pids("rank")
    put_back(serving["n0"], copy)
    serving.wait("etcd available", lambda: all(x.status()["etcd"]["available"] for x in serving.nodes.values()), 60)
    serving.wait("record restored", lambda: stored(serving["n0"], "serve").get("generation") == n + 1, 60)
    assert is_paused(serving["n2"])
    assert serving["n2"].cli("resume", "serve", "--yes").returncode == 0
    serving.wait("all serving", serving.is_serving, 120)
    assert serving.pids("rank") == before
    assert serving.get_running_generation() == n + 1


def is_paused(node: RunningNode) -> bool:
    return node.status()["operator_requests"].get("serve", {}).get("paused") is True


def test_two_versions_with_the_same_protocol_work_together(serving: RunningCluster, tmp_path: Path) -> None:
    """Nodes are upgraded one by one, without a restart."""
    before, n = serving.pids(), serving.get_running_generation()
    shutil.copytree(Path(yrnode.__file__).parent, tmp_path / "yrnode", ignore=shutil.ignore_patterns("__pycache__"))
    first = tmp_path / "yrnode/__init__.py"
    first.write_text(first.read_text().replace(yrnode.__version__, "9.9.9"))
    node = serving["n1"]
    node.kill()
    node.start(env={"PYTHONPATH": str(tmp_path)})
    try:
        serving.wait("all serving", serving.is_serving, 60)
        assert node.status()["version"] == "9.9.9"
        serving.wait("the difference", lambda: "version 9.9.9" in str(list_differences(serving["n0"], "n1")), 20)
        assert serving.pids() == before
        os.kill(before[rank(1)], signal.SIGKILL)
        wait_for_generation(serving, n + 1)
        assert serving.list_restarts().count(n + 1) == 1
        check_others_unchanged(before, serving.pids())
    finally:
        node.kill()
        node.start()
    serving.wait("all serving", lambda: serving.is_serving() and not list_differences(serving["n0"], "n1"), 60)


def test_the_others_wait_for_a_stopped_node_and_name_it(serving: RunningCluster) -> None:
    n = serving.get_running_generation()
    node = serving["n2"]
    assert node.stop() == 0
    assert node.left() == []

    def named() -> bool:
        s = serving["n0"].status()["groups"]["serve"]
        return s["state"] == "stopping" and any("n2" in w for w in s["waiting_for"])

    serving.wait("n0 waits for n2", named, 60)
    serving.wait("the cause", lambda: "shut" in serving["n0"].status()["groups"]["serve"]["cause"], 60)
    node.start()
    wait_for_generation(serving, n + 1)


def test_a_pause_postpones_a_restart_until_resume(serving: RunningCluster) -> None:
    before, n = serving.pids(), serving.get_running_generation()
    done = serving["n1"].cli("pause", "-o", "json", "--yes")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["unconfirmed_nodes"] == []
    os.kill(before[rank(0)], signal.SIGKILL)
    for _ in repeat_for(4):
        assert serving.get_generations() == {(n, "running")}
    assert serving["n2"].cli("resume", "--yes").returncode == 0
    wait_for_generation(serving, n + 1)
    assert serving.list_restarts().count(n + 1) == 1


def test_a_group_can_be_stopped_and_started_from_any_node(serving: RunningCluster) -> None:
    n = serving.get_running_generation()
    assert serving["n1"].cli("stop", "serve", "--yes", "--reason", "new weights").returncode == 0
    stopped = lambda: all(list_states(c, "rank/") == {"stopped"} for c in serving.nodes.values())  # noqa: E731
    serving.wait("every rank stopped", stopped, 60)
    assert "new weights" in json.dumps(serving["n2"].status()["components"])
    assert serving["n2"].cli("start", "serve", "--yes").returncode == 0
    serving.wait("serving", lambda: serving.is_serving() and serving.get_running_generation() > n, 90)


def list_states(node: RunningNode, kind: str) -> set[str]:
    return {c["state"] for name, c in node.status()["components"].items() if name.startswith(kind)}


def test_a_node_can_be_stopped_and_started_from_another_one(serving: RunningCluster) -> None:
    n = serving.get_running_generation()
    assert serving["n0"].cli("stop", "n2", "--yes").returncode == 0
    held = lambda: serving["n0"].status()["groups"]["serve"]["phases"].get("n2") == "stopped"  # noqa: E731
    serving.wait("n2 held", held, 60)
    assert list_states(serving["n2"], "worker") == {"ready"}
    refused = serving["n0"].cli("fence", "n2", "--confirm-off")
    assert refused.returncode == 1
    assert "n2" in refused.stderr
    assert serving["n1"].cli("start", "n2", "--yes").returncode == 0
    serving.wait("serving", lambda: serving.is_serving() and serving.get_running_generation() > n, 90)


def test_an_edit_that_was_not_applied_is_reported(serving: RunningCluster) -> None:
    """A new daemon keeps the current revision, and restarts nothing."""
    before, n = serving.pids(), serving.get_running_generation()
    node = serving["n1"]
    text = node.config.read_text()
    try:
        node.config.write_text(text.replace("served-model-name: demo", "served-model-name: demo, seed: 7"))
        node.kill()
        node.start()
        serving.wait("the edit", lambda: has_unapplied_file(serving["n0"], "n1"), 60)
        assert serving.get_running_generation() == n
    finally:
        node.config.write_text(text)
        node.kill()
        node.start()
    serving.wait("all serving", lambda: serving.is_serving() and not has_unapplied_file(serving["n0"], "n1"), 60)
    assert serving.pids() == before


def has_unapplied_file(node: RunningNode, peer: str) -> bool:
    return peer in node.status()["config"]["unapplied_files"]


def list_differences(node: RunningNode, peer: str) -> list[Any]:
    return node.status()["peers"].get(peer, {}).get("differences", [])
