"""A service that fails through its router, while every rank passes its own checks, is cured by escalation."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.node import RunningNode
from tests.support.rank_client import check
from tests.support.routed_node import FAKE_PROXY

pytestmark = pytest.mark.long


def create_file(faults: Path, canary: str) -> ClusterFile:
    """The router and prefill on n0, and decode on n1."""
    first = free_everywhere(2, 6)
    common = {"port": first + 4, "kv_connector": {"mooncake": {}}}
    args = {"fake-decode-only": True, "fake-faults": faults}
    groups = {
        "pre": fake_group({"n0": 1}, role="producer", peer="dec", **common),
        "dec": fake_group({"n1": 1}, role="consumer", peer="pre", args=args, **common),
    }
    router = {"node": "n0", "script": FAKE_PROXY, "port": first + 5, "prefill": "pre", "decode": "dec"}
    checks = {
        "router.completion": {"period": "1s", "timeout": "2s"},
        # A rank reports the success of a client for ten of these periods, and no step is taken meanwhile.
        "rank.progress": {"period": "500ms"},
        "rank.canary": {"mode": canary},
    }
    file = cluster_file(2, first=first, groups=groups, router=router, checks=checks)
    return file.changed({"bin.python": "python", "router.args.fake-hang-file": faults / "router"})


def wait_until_tested(nodes: RunningCluster) -> None:
    nodes.wait_ready(180)
    saved = nodes["n0"].home / "remedies.json"
    nodes.wait("an answer", lambda: saved.exists() and check(nodes["n0"], "completion", "router")[0] == "ok", 120)


def list_steps(node: RunningNode) -> list[str]:
    return [event["message"].partition("; ")[2] for event in node.find_events("remedy-started")]


def get_service(node: RunningNode) -> dict[str, str]:
    return node.status().get("service", {})


def test_a_router_that_passes_nothing_on_is_the_only_one_to_restart(tmp_path: Path) -> None:
    with cluster(create_file(tmp_path, "act"), 2) as nodes:
        wait_until_tested(nodes)
        first, ranks = nodes["n0"], nodes.pids("rank")
        (tmp_path / "router").touch()
        nodes.wait("a cure", lambda: first.find_events("remedy-helped"), 240)
        nodes.wait("the headline", lambda: get_service(nodes["n1"]).get("state") == "serving", 120)
        assert list_steps(first) == ["step 1 is a restart of router"]
        assert nodes.pids("rank") == ranks

        # A new daemon still has the escalation, and so leaves the second failure to the operator.
        first.kill()
        first.start()
        wait_until_tested(nodes)
        (tmp_path / "router").touch()
        text = "requests through the router fail; remedies were tried less than an hour ago"
        nodes.wait("a problem", lambda: text in [p["text"] for p in nodes["n1"].status()["problems"]], 120)
        nodes.wait("the headline", lambda: get_service(nodes["n1"]).get("state") == "not-serving", 120)
        assert list_steps(first) == ["step 1 is a restart of router"]


def test_decode_on_another_node_restarts_if_it_fails_all_transfers_of_a_new_prefill(tmp_path: Path) -> None:
    with cluster(create_file(tmp_path, "off"), 2) as nodes:
        wait_until_tested(nodes)
        first = nodes["n0"]
        (tmp_path / "0.transfer").write_text("stale")
        assert first.cli("restart", "pre", "--yes", timeout=180).returncode in (0, 1)
        nodes.wait("a cure", lambda: first.find_events("remedy-helped"), 240)
        nodes.wait("the end", lambda: get_service(first).get("state") == "serving", 120)
        assert list_steps(first)[-1].endswith("a restart of dec")
        assert (nodes.get_running_generation("pre"), nodes.get_running_generation("dec")) == (2, 2)
