"""Ranks on several nodes, services of a group, hybrid balancing and `--config`, with the fake vLLM."""

import json
import os
import signal
import urllib.request

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import NO_PROBES, address, cluster_file, free_everywhere
from tests.support.revisions import apply_changes, read_command_line, read_file, run_command
from tests.support.split_ranks import add_ray_group, build_split_group, expect_one_restart, find_worker
from tests.support.waiting import scale

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def complete(node, port, model="demo"):
    body = json.dumps({"model": model, "prompt": "hello", "max_tokens": 1}).encode()
    url = f"http://{address(node)}:{port}/v1/completions"
    with _OPEN(urllib.request.Request(url, body, {"Content-Type": "application/json"}), timeout=scale(60)) as answer:
        return json.load(answer)["usage"]["completion_tokens"]


@pytest.fixture(scope="module")
def pair():
    file = cluster_file(2, groups={"serve": build_split_group(2, [0, 1], tensor_parallel=2)})
    with cluster(add_ray_group(file, device=2).changed({"restarts.group_max_delay": "1s"}), 2, ready=True) as nodes:
        yield nodes
        for node in reversed(nodes.nodes.values()):
            assert (node.stop(), node.left()) == (0, [])


def get_port(nodes, group):
    return read_file(nodes["n0"])["groups"][group]["port"]


def test_a_fault_of_either_half_restarts_both_once(pair):
    assert set(pair.pids("rank/serve")) == {"n0 rank/serve/0", "n1 rank/serve/0.1"}
    for node, name in (("n1", "rank/serve/0.1"), ("n0", "rank/serve/0")):
        with expect_one_restart(pair, f"{name} on {node}"):
            os.kill(pair[node].pids()[name], signal.SIGKILL)
        assert complete(0, get_port(pair, "serve")) == 1
    with expect_one_restart(pair, "rank/serve/0.1 on n1"):
        os.kill(find_worker(pair["n1"].pids()["rank/serve/0.1"]), signal.SIGSTOP)


def test_a_half_that_is_gone_with_its_daemon_is_found_without_a_worker(pair):
    """The new daemon adopts the service of the other group."""
    services = pair.pids("service")
    with expect_one_restart(pair, ""):
        half = pair["n1"].pids()["rank/serve/0.1"]
        pair["n1"].kill()
        pair.wait("the absence of n1", lambda: pair["n0"].status()["peers"]["n1"]["up"] is False, 180)
        os.kill(half, signal.SIGKILL)
        pair.wait("the end of the rank", lambda: not pair["n0"].pids()["rank/serve/0"], 180)
        pair["n1"].start()
    assert pair.pids("service") == services


def test_a_fault_of_a_service_of_the_group_restarts_all_parts_once(pair):
    for node, name in (("n1", "service/ray/member"), ("n0", "service/ray/head"), ("n0", "rank/ray/0")):
        with expect_one_restart(pair, f"{name} on {node}", "ray"):
            os.kill(pair[node].pids()[name], signal.SIGKILL)
    start = [("service/ray/head", "ready"), ("rank/ray/0", "starting")]
    events = [(event["target"], event["type"]) for event in pair["n0"].events()]
    assert [event for event in events if event in start] == start * pair.get_running_generation("ray")


def test_a_changed_service_rolls_out_with_its_group(pair):
    assert "needs a rollout of ray" in apply_changes(pair["n0"], {"services.member.argv": ["sleep", "3601"]})
    with expect_one_restart(pair, "", "ray"):
        run_command(pair["n0"], "rollout", timeout=300)
    assert "3601" in read_command_line(pair["n1"].pids()["service/ray/member"])


@pytest.fixture(scope="module")
def four(tmp_path_factory):
    settings = tmp_path_factory.mktemp("config") / "vllm.yaml"
    settings.write_text("served_model_name: [heron]\nshutdown-timeout: 1\nfake-dense: true\n")
    second = {"port": free_everywhere(4), "args": {"served-model-name": "second"}}
    hybrid = {"ranks": {"n0": 2, "n1": 2}, "mode": "hybrid", "model": "demo", "port": free_everywhere(2)}
    groups = {
        "serve": build_split_group(4, [0], mode="headless"),
        "other": build_split_group(4, [1], per_rank={"1": second}),
        "hybrid": hybrid | {"args": {"config": settings}, "devices": {"n0": [2, 3], "n1": [2, 3]}},
    }
    with cluster(cluster_file(4, groups=groups, checks=NO_PROBES), 4) as nodes:
        nodes.wait_ready(300)
        yield nodes


def test_split_ranks_with_data_parallelism(four):
    for group in ("serve", "other"):
        with expect_one_restart(four, f"rank/{group}/1.1 on n3", group):
            os.kill(four["n3"].pids()[f"rank/{group}/1.1"], signal.SIGKILL)
    second = read_file(four["n0"])["groups"]["other"]["per_rank"]["1"]
    assert complete(0, get_port(four, "serve")) == complete(2, second["port"], "second") == 1


def test_each_engine_of_a_hybrid_group_is_tested_with_the_name_from_the_config_file(four):
    port = get_port(four, "hybrid")
    assert complete(0, port, "heron") == complete(1, port, "heron") == 1
    canary = four["n1"].component("rank/hybrid/2")["checks"]["canary"]
    assert (canary["status"], canary["detail"][:9]) == ("ok", "2 engines")
    with expect_one_restart(four, "rank/hybrid/2 on n1", "hybrid"):
        os.kill(find_worker(four["n1"].pids()["rank/hybrid/2"]), signal.SIGSTOP)
