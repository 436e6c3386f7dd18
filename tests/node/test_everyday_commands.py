"""Commands of operators on two real nodes: `serve` runs on both, `far` on n1 alone, and a service on n0."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import cluster_file, fake_group, free_everywhere
from tests.support.rank_client import ask, url

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


@pytest.fixture(scope="module")
def started() -> Iterator[RunningCluster]:
    first = free_everywhere(2, 6)
    file = cluster_file(2, first=first, services={"idle": {"argv": ["sleep", "1001"], "nodes": ["n0"]}})
    far = fake_group({"n1": 1}, first + 5, devices={"n1": [1]})
    with cluster(file.changed({"groups.far": far}), 2) as found:
        yield found


@pytest.fixture
def pair(started: RunningCluster) -> RunningCluster:
    started.wait("serving", started.is_serving, 120)
    return started


def request(pair: RunningCluster, *words: str) -> int:
    return pair["n0"].cli(*words, "--yes", timeout=150).returncode


def wait_until_replaced(pair: RunningCluster, old: dict[str, int]) -> None:
    pair.wait("new processes", lambda: not set(old.values()) & set(pair.pids().values()) and pair.is_serving(), 120)


def test_during_a_pause_a_component_restarts_and_a_group_does_not(pair: RunningCluster) -> None:
    before = pair.pids()
    paused = pair["n0"].cli("pause", "-o", "json", "--yes")
    assert (paused.returncode, json.loads(paused.stdout)["unconfirmed_nodes"]) == (0, [])
    assert request(pair, "restart", "serve") == request(pair, "resume", "serve") == 1
    assert request(pair, "restart", "service/idle") == 0
    wait_until_replaced(pair, {"service": before["n0 service/idle"]})
    assert request(pair, "resume") == 0
    assert pair.pids("rank").items() <= before.items()


@pytest.mark.parametrize("drain", ["0s", "1m"])
def test_a_group_is_restarted_once_from_a_node_without_its_ranks(pair: RunningCluster, drain: str) -> None:
    ranks, generation = pair.pids("rank/far"), pair.get_running_generation("far")
    assert request(pair, "restart", "far", "--drain", drain) == 0
    wait_until_replaced(pair, ranks)
    assert pair.get_running_generation("far") == generation + 1
    assert "pid" not in pair["n1"].get_restart_cause("far")


def test_all_is_the_whole_cluster(pair: RunningCluster) -> None:
    ranks, etcd = pair.pids("rank"), pair.pids("etcd")
    assert request(pair, "stop", "all", "--reason", "new weights") == 0
    pair.wait("stopped ranks", lambda: not any(pair.pids("rank").values()))
    assert "new weights" in json.dumps(pair["n1"].status()["components"])
    assert pair["n1"].cli("start", "all", "--yes").returncode == 0
    wait_until_replaced(pair, ranks)
    pair.wait("all ranks", lambda: all(pair.pids("rank").values()))
    assert pair.pids("etcd") == etcd


def test_without_a_router_a_drain_only_stops_the_ranks(pair: RunningCluster) -> None:
    ranks = pair.pids("rank/serve")
    done = pair["n0"].cli("drain", "--yes", timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "router" in done.stdout, "the operator has to remove them from another router"
    assert pair["n0"].component("rank/serve/0")["state"] == "stopped"
    assert request(pair, "start", "n0") == 0
    wait_until_replaced(pair, ranks)
    pair.wait("all ranks", lambda: all(pair.pids("rank").values()))


@pytest.mark.parametrize("command", ["logs", "restart", "drill kill"])
def test_the_node_of_a_remote_component_is_named(pair: RunningCluster, command: str) -> None:
    done = pair["n0"].cli(*command.split(), "rank/serve/1", "--yes")
    assert (done.returncode, "on n1" in done.stderr) == (2, True)


def test_logs_show_requests_of_clients_but_no_probes(pair: RunningCluster) -> None:
    ask(url(pair["n1"]), 30)
    command = ("logs", "rank/serve/1", "-n", "100000")
    served = [line for line in pair["n1"].cli(*command).stdout.splitlines() if line.endswith("200 OK")]
    assert ["POST /v1/completions " in line for line in served] == [True]
    assert "GET /health" in pair["n1"].cli(*command, "--probes").stdout


@pytest.mark.parametrize(("good", "typo"), [("ranks:", "rank:"), ("run_dir", "rundir"), ("groups:", "groups: [")])
def test_commands_work_with_a_typo_in_the_file(pair: RunningCluster, good: str, typo: str) -> None:
    node = pair["n1"]
    text = node.config.read_text()
    node.config.write_text(text.replace(good, typo))
    try:
        assert json.loads(node.cli("status", "-o", "json").stdout)["node"] == "n1"
        for command in ("logs rank/far/0", "probe live", "resume --yes"):
            done = node.cli(*command.split())
            assert (done.returncode, "cluster.yaml:" in done.stderr) == (0, True), done
    finally:
        node.config.write_text(text)
