"""Commands of operators on two real nodes: `serve` runs on both, `far` on n1 alone, and a service on n0."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import address, cluster_file, fake_group, free_everywhere
from tests.support.rank_client import ask, url
from tests.support.revisions import change_file
from tests.support.shared_stack import shared_stack
from tests.support.windows import use_windows
from yrnode.programs.etcd.certificate_authority import issue_certificates

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]


@shared_stack
def pair() -> Iterator[RunningCluster]:
    """It has certificates, without which a node cannot check the host of another one."""
    first = free_everywhere(2, 7)
    file = cluster_file(2, first=first, services={"idle": {"argv": ["sleep", "1001"], "nodes": ["n0"]}})
    far = fake_group({"n1": 1}, first + 5, devices={"n1": [1]})
    peer_ports = {f"nodes.{name}.api.peer_port": first + 6 for name in ("n0", "n1")}
    with cluster(file.changed({"groups.far": far, "etcd.tls": "./ca/all", **peer_ports}), 2, start=False) as nodes:
        (model := nodes.dir / "weights").mkdir()
        (model / "config.json").write_text('{"model_type": "qwen3_moe", "num_experts": 8}')
        (model / "model.safetensors").write_text("weights")
        change_file(nodes["n0"], {"groups.serve.model": model})
        issue_certificates(nodes.dir / "ca", {"all": [address(0), address(1)]})
        nodes.start()
        nodes.wait("serving", nodes.is_serving, 120)
        yield nodes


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


def test_a_restart_without_weights_is_refused_on_both_nodes_until_it_is_forced(pair: RunningCluster) -> None:
    node, model, generation = pair["n0"], pair.dir / "weights", pair.get_running_generation()
    ranks = pair.pids("rank/serve")
    plan = node.cli("restart", "serve", "--dry-run")
    assert (plan.returncode, "host checks" in plan.stdout) == (0, False)

    moved = model.rename(pair.dir / "elsewhere")
    refusal = node.cli("restart", "serve", "--yes")
    assert refusal.returncode == 1
    assert f"on n0, n1: groups.serve.model: {model}: does not exist" in refusal.stderr
    assert pair.get_running_generation() == generation

    assert request(pair, "restart", "serve", "--force", "--drain", "0s") == 0
    pair.wait("the restart", lambda: node.status()["groups"]["serve"]["generation"] > generation)
    moved.rename(model)
    # The start may have failed by now.
    assert request(pair, "stop", "serve") == 0
    pair.wait("stopped ranks", lambda: not any(pair.pids("rank/serve").values()))
    assert request(pair, "start", "serve") == 0
    wait_until_replaced(pair, ranks)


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


@pytest.mark.parametrize("command", ["restart", "drill kill"])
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


def test_a_daemon_of_another_version_is_a_difference_in_the_metrics(pair: RunningCluster) -> None:
    """The rule tests show that this gauge fires `YrnodeConfigurationDiffers`."""
    for constants, differences in (({"yrnode.__version__": "9.9.9"}, 1), ({}, 0)):
        pair["n1"].kill()
        use_windows(constants)
        pair["n1"].start()
        sample = f'yrnode_peer_differences{{node="n0",peer="n1"}} {differences}.0'
        pair.wait(sample, lambda sample=sample: sample in pair["n0"].get("/metrics")[1])
