"""The router runs on one node with the prefill rank, the decode rank on another."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cluster import RunningCluster, cluster
from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.rank_client import ask
from tests.support.routed_node import PROXY, PYTHON, D, P
from yrnode.process import process_table

pytestmark = pytest.mark.slow


def create_file() -> ClusterFile:
    first = free_everywhere(2, 8)
    groups = {
        "p": fake_group({"n0": 1}, first + 5),
        "d": fake_group({"n1": 1}, first + 6, args={"fake-token-time": 0.05}),
    }
    router = {"node": "n0", "script": PROXY, "port": first + 7, "prefill": "p", "decode": "d"}
    return cluster_file(2, first=first, groups=groups, router=router).changed({"bin.python": PYTHON})


@pytest.fixture(scope="module")
def pair() -> Iterator[RunningCluster]:
    with cluster(create_file(), 2) as found:
        found.wait_ready(200)
        yield found


def members(pair: RunningCluster) -> dict[str, tuple[str, str]]:
    """By rank: the present and the desired state."""
    router: dict[str, Any] = pair["n0"].status().get("router") or {"backends": []}
    return {m["rank"]: (m["state"], m["desired"]) for m in router["backends"]}


def both_in(pair: RunningCluster) -> None:
    pair.wait("both in", lambda: members(pair) == {P: ("in", "present"), D: ("in", "present")}, 100)


def url(pair: RunningCluster) -> str:
    return str(pair["n0"].status()["router"]["url"])


def test_the_router_follows_a_group_on_another_node(pair: RunningCluster) -> None:
    both_in(pair)
    assert "d" not in pair["n0"].status()["groups"]
    assert pair["n1"].status()["router"] is None
    assert ask(url(pair), 20)["usage"]["completion_tokens"] == 4
    before = len(pair["n1"].events())
    assert pair["n1"].cli("restart", "d", "--yes").returncode == 0
    pair.wait("out", lambda: members(pair)[D][0] == "out")
    assert [e["target"] for e in pair["n1"].events()[before:] if e["type"] == "rank-deregistered"] == [D]
    both_in(pair)
    assert ask(url(pair), 20)["usage"]["completion_tokens"] == 4


def test_a_rank_without_its_daemon_stays_in_the_router(pair: RunningCluster) -> None:
    both_in(pair)
    pair["n1"].kill()
    pair.wait("unknown", lambda: members(pair)[D] == ("in", "unchanged"), 60)
    assert ask(url(pair), 20)["usage"]["completion_tokens"] == 4
    pair["n1"].start()
    both_in(pair)


def test_the_ranks_of_a_dead_node_are_removed(pair: RunningCluster) -> None:
    both_in(pair)
    home = str(pair["n1"].home)
    pair["n1"].kill()
    for process in process_table.list_processes():
        if process.state not in "ZX" and process_table.read_marks(process.pid)[1] == home:
            os.kill(process.pid, signal.SIGKILL)
    pair.wait("out", lambda: members(pair)[D] == ("out", "absent"), 60)
    removals = [e for e in pair["n0"].events() if (e["type"], e["target"]) == ("backend-removed", D)]
    assert "n1" in removals[-1]["message"]
    pair["n1"].start()
    both_in(pair)


def test_the_other_node_is_drained(pair: RunningCluster) -> None:
    both_in(pair)
    found = pair["n1"].cli("drain", "--yes", timeout=100)
    assert found.returncode == 0, found.stdout + found.stderr
    assert members(pair)[D] == ("out", "absent")
    assert pair["n0"].component(P)["state"] == "ready"
    assert P in pair["n0"].cli("drain", "--dry-run").stdout
    assert pair["n1"].cli("start", "n1", "--yes").returncode == 0
    both_in(pair)
