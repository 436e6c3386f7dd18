"""Two prefill and two decode groups behind one router: each fails and rolls out alone. And two models."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.cluster_file import ClusterFile, free_everywhere
from tests.support.rank_client import ask, check
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import FAKE_PROXY, Node, routed_file, running
from tests.support.steady_client import SteadyClient

ROUTER = os.environ.get("YRNODE_VLLM_ROUTER", "")
pytestmark = pytest.mark.timeout(900)
ROLES = {"p": "producer", "q": "producer", "d": "consumer", "e": "consumer"}


def create_two_pairs() -> ClusterFile:
    first = free_everywhere(1, len(ROLES))
    args = {"max-num-seqs": 64, "fake-token-time": 0.05, "fake-decode-only": True}
    groups = {
        name: {"role": role, "args": args, "kv_connector": {"mooncake": {"kv_port": first + at}}}
        for at, (name, role) in enumerate(ROLES.items())
    }
    router = {"script": str(FAKE_PROXY), "prefill": ["p", "q"], "decode": ["d", "e"], "args": {"fake-v018": True}}
    return routed_file(groups, router)


def get_state(node: Node) -> str:
    return str(node.status()["service"]["state"])


def list_generations(node: Node) -> list[int]:
    return [group["generation"] for group in node.status()["groups"].values()]


def wait_serving(node: Node, generations: list[int]) -> None:
    node.wait(f"generations {generations}", lambda: list_generations(node) == generations, 120)
    node.wait("all groups in the router", lambda: get_state(node) == "serving", 120)


@pytest.mark.long
def test_each_group_fails_and_rolls_out_alone() -> None:
    with running(create_two_pairs()) as node:
        wait_serving(node, [1, 1, 1, 1])
        router = node.pids()["router"]

        # The pause keeps both groups down, whatever the load of the host.
        for group in "pd":
            run_command(node, "pause", group)
            os.kill(node.pids()[f"rank/{group}/0"], signal.SIGKILL)
        node.wait_members(p="out", q="in", d="out", e="in")
        node.wait("the headline", lambda: get_state(node) == "reduced")
        assert ask(node.router, 60)["usage"]["completion_tokens"] == 4
        for group in "pd":
            run_command(node, "resume", group)
        wait_serving(node, [2, 1, 2, 1])

        changes = {f"groups.{group}.args.max-num-seqs": 65 for group in ROLES}
        assert "without service" not in apply_changes(node, changes)
        with SteadyClient(node.router) as client:
            assert "OUTAGE" not in run_command(node, "rollout", timeout=600)
            wait_serving(node, [3, 2, 3, 2])
        client.assert_nothing_lost()
        print(f"{client.completed} requests completed")
        assert node.pids()["router"] == router
        assert not node.find_events("drain-timeout")
        assert node.status()["config"]["replica_sets"] == [["p", "q"], ["d", "e"]]
        assert node.cli("verify").returncode == 0


@pytest.mark.slow
@pytest.mark.skipif(not ROUTER, reason="YRNODE_VLLM_ROUTER is not set; use make test-all")
def test_vllm_router_serves_one_model_while_the_other_is_stopped() -> None:
    groups = {"a": {}, "b": {"model": "other", "args": {}}}
    with running(routed_file(groups, {"kind": "vllm-router", "groups": ["a", "b"]})) as node:
        wait_serving(node, [1, 1])
        models = ["demo", "demo", "other", "other"] * 3
        assert [ask(node.router, 60, model=model)["model"] for model in models] == models
        assert node.cli("verify").returncode == 0

        run_command(node, "stop", "a")
        node.wait_members(a="out", b="in")
        killed = node.pids()["router"]
        os.kill(killed, signal.SIGKILL)
        node.wait("another router", lambda: node.pids().get("router") not in (None, killed))
        node.wait("its test of the other model", lambda: check(node, "completion", "router")[0] == "ok")
        node.wait("its readiness", lambda: node.get("/routerz")[0] == 200)
        assert ask(node.router, 60, model="other")["model"] == "other"
        assert get_state(node) == "stopped"
        assert "completion through the router: demo: " in node.cli("verify").stdout
