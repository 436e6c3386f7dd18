"""Ranks with parts on several nodes, the services of a group, and servers with several engines."""

import os
import signal

import pytest

from tests.scenarios.ranks.observations import QUICK_RESTARTS, get_last_event_number
from tests.support.cluster import cluster
from tests.support.cluster_file import NO_PROBES, address, cluster_file, free_everywhere
from tests.support.rank_client import ask, check
from tests.support.revisions import apply_changes, read_command_line, read_file, run_command
from tests.support.shared_stack import shared_stack
from tests.support.split_ranks import add_ray_group, build_split_group, expect_one_restart, find_worker
from tests.support.waiting import scale, scale_timeout

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]
CHECKS = {
    "rank.canary": {"period": "2s", "timeout": scale_timeout(2)},
    "rank.progress": {"period": "500ms", "stall_timeout": scale_timeout(8)},
    **NO_PROBES,
}


@shared_stack
def pair(tmp_path_factory):
    """serve and ray have one rank on both nodes. hybrid has a server with two engines on each."""
    settings = tmp_path_factory.mktemp("config") / "vllm.yaml"
    settings.write_text("served_model_name: [heron]\nshutdown-timeout: 1\nfake-dense: true\n")
    hybrid = {"ranks": {"n0": 2, "n1": 2}, "mode": "hybrid", "model": "demo", "port": free_everywhere(2)}
    groups = {
        "serve": build_split_group(2, [0, 1], tensor_parallel=2),
        "hybrid": hybrid | {"args": {"config": settings}, "devices": {"n0": [3, 4], "n1": [3, 4]}},
    }
    file = cluster_file(2, groups=groups, checks=CHECKS, restarts=QUICK_RESTARTS)
    with cluster(add_ray_group(file, device=2), 2) as nodes:
        yield nodes
        for node in reversed(nodes.nodes.values()):
            assert (node.stop(), node.left()) == (0, [])


def get_port(nodes, group):
    return read_file(nodes["n0"])["groups"][group]["port"]


def assert_answers(node_number, port, model="demo"):
    answer = ask(f"http://{address(node_number)}:{port}", scale(60), model=model, max_tokens=1)
    assert answer["usage"]["completion_tokens"] == 1


def test_a_fault_of_either_half_restarts_both_once(pair):
    assert set(pair.pids("rank/serve")) == {"n0 rank/serve/0", "n1 rank/serve/0.1"}
    for node, name in (("n1", "rank/serve/0.1"), ("n0", "rank/serve/0")):
        with expect_one_restart(pair, f"{name} on {node}"):
            os.kill(pair[node].pids()[name], signal.SIGKILL)
        assert_answers(0, get_port(pair, "serve"))
    with expect_one_restart(pair, "rank/serve/0.1 on n1"):
        os.kill(find_worker(pair["n1"].pids()["rank/serve/0.1"]), signal.SIGSTOP)


def test_a_fault_of_a_service_of_the_group_restarts_all_parts_once(pair):
    head, rank = "service/ray/head", "rank/ray/0"
    for node, name in (("n1", "service/ray/member"), ("n0", head), ("n0", rank)):
        number = get_last_event_number(pair["n0"])
        with expect_one_restart(pair, f"{name} on {node}", "ray"):
            os.kill(pair[node].pids()[name], signal.SIGKILL)
        ready = pair["n0"].wait_for_event(head, "ready", number)
        assert ready["seq"] < pair["n0"].wait_for_event(rank, "starting", number)["seq"]


def test_a_changed_service_rolls_out_with_its_group(pair):
    assert "needs a rollout of ray" in apply_changes(pair["n0"], {"services.member.argv": ["sleep", "3601"]})
    with expect_one_restart(pair, "", "ray"):
        run_command(pair["n0"], "rollout", timeout=300)
    assert "3601" in read_command_line(pair["n1"].pids()["service/ray/member"])


def test_each_engine_of_a_hybrid_group_is_tested_with_the_name_from_the_config_file(pair):
    def has_tested_both_engines():
        status, detail = check(pair["n1"], "canary", "rank/hybrid/2")
        return status == "ok" and detail.startswith("2 engines")

    for node_number in range(2):
        assert_answers(node_number, get_port(pair, "hybrid"), "heron")
    pair.wait("a canary", has_tested_both_engines)
    with expect_one_restart(pair, "rank/hybrid/2 on n1", "hybrid"):
        os.kill(find_worker(pair["n1"].pids()["rank/hybrid/2"]), signal.SIGSTOP)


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


@pytest.mark.release
def test_split_ranks_with_data_parallelism_on_four_nodes():
    second = {"port": free_everywhere(4), "args": {"served-model-name": "second"}}
    groups = {
        "serve": build_split_group(4, [0], mode="headless"),
        "other": build_split_group(4, [1], per_rank={"1": second}),
    }
    with cluster(cluster_file(4, groups=groups, checks=NO_PROBES), 4) as four:
        four.wait_ready(300)
        for group in groups:
            with expect_one_restart(four, f"rank/{group}/1.1 on n3", group):
                os.kill(four["n3"].pids()[f"rank/{group}/1.1"], signal.SIGKILL)
        assert_answers(0, get_port(four, "serve"))
        assert_answers(2, second["port"], "second")
