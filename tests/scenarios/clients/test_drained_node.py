"""`yrnode drain` removes a node's ranks from the router, waits for their requests, and stops them. `yrnode restart`
waits in the same way."""

from __future__ import annotations

import contextlib
import json
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.cluster_file import NO_PROBES
from tests.support.rank_client import ask
from tests.support.routed_node import D, Node, P, running, split
from tests.support.waiting import scale

pytestmark = pytest.mark.long

_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


class PendingRequest:
    """A request of `tokens` tokens through the router, in progress.

    `is_direct`: it goes to the rank instead, because the relay would send it again after it is cut off.
    """

    def __init__(self, node: Node, rank: str, tokens: int, *, is_direct: bool = False, **more: Any) -> None:
        url = f"http://{node.url(rank)}" if is_direct else node.router
        self.answers: list[dict[str, Any]] = []

        def run() -> None:
            with contextlib.suppress(OSError, ValueError):
                self.answers.append(ask(url, 200, max_tokens=tokens, **more))

        self._thread = threading.Thread(target=run)
        self._thread.start()
        load = f"http://{node.url(rank)}/load"
        node.wait("a request", lambda: json.load(_OPEN(load, timeout=scale(5)))["server_load"], 30)

    def tokens(self) -> int:
        self._thread.join(scale(200))
        return int(self.answers[0]["usage"]["completion_tokens"]) if self.answers else 0


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    """It has a cache, because a drain must leave the worker running."""
    file = split({"fake-token-time": 0.05, "shutdown-timeout": 1}, cache=True)
    with running(file.changed({"checks": NO_PROBES})) as found:
        yield found


@pytest.mark.usefixtures("quick_commands")
def test_a_dry_run_shows_what_is_affected(node: Node) -> None:
    node.wait_members(p="in", d="in")
    found = node.cli("drain", "--dry-run")
    assert found.returncode == 0
    assert found.stdout.count(P) >= 2, "stopped, and removed from the router"
    assert found.stdout.count(D) >= 2
    assert "yrnode start n0" in found.stdout
    assert node.cli("drain").returncode == 2
    assert node.cli("drain", "--timeout", "soon", "--yes").returncode == 2
    assert node.status()["drain"] is None


def test_pending_requests_are_finished_before_the_node_stops(node: Node) -> None:
    node.wait_members(p="in", d="in")
    busy, before = PendingRequest(node, D, 100), len(node.events())
    found = node.cli("drain", "--yes", "--reason", "upgrade", timeout=200)
    assert found.returncode == 0, found.stdout + found.stderr
    # A stop without a drain would have cut it off after a second.
    assert busy.tokens() == 100
    assert {node.component(r)["state"] for r in (P, D)} == {"stopped"}
    marks = node.marks("operator-drain", "drained", "stopping", since=before)
    assert [m[0] for m in marks if m[1] in ("n0", D)] == ["operator-drain", "drained", "stopping"]
    request = next(e for e in node.events()[before:] if e["type"] == "operator-drain")
    assert "upgrade" in request["message"]
    # The cache worker and etcd keep running, as if the node was stopped.
    assert {node.component(c)["state"] for c in ("etcd", "worker")} == {"ready"}
    done = node.cli("drain", "--yes")
    assert (done.returncode, "nothing to do" in done.stdout) == (0, True)
    assert node.cli("start", "n0", "--yes").returncode == 0
    node.wait_ready()
    node.wait_members(p="in", d="in")


@pytest.mark.usefixtures("quick_commands")
def test_requests_that_exceed_the_timeout_are_cut_off_and_reported(node: Node) -> None:
    node.wait_members(p="in", d="in")
    busy = PendingRequest(node, D, 600, is_direct=True)
    found = node.cli("drain", "--yes", "--timeout", "2s", "-o", "json", timeout=200)
    assert found.returncode == 1
    answer = json.loads(found.stdout)
    assert answer["finished"] is False
    assert answer["reason"]
    assert busy.tokens() < 600
    assert node.cli("start", "n0", "--yes").returncode == 0
    node.wait_ready()
    node.wait_members(p="in", d="in")


@pytest.mark.usefixtures("quick_commands")
def test_a_stop_counts_pending_requests_and_can_wait_for_them(node: Node) -> None:
    node.wait_members(p="in", d="in")
    busy = PendingRequest(node, D, 120)
    assert "--drain waits for them" in node.cli("stop", "n0", "--dry-run").stdout
    found = node.cli("stop", "n0", "--drain", "--yes", timeout=200)
    assert (found.returncode, found.stderr) == (0, "")
    assert node.status()["cluster_groups"]["d"]["state"] == "stopped"
    assert busy.tokens() == 120
    node.wait("the stop", lambda: node.component(D)["state"] == "stopped")
    assert node.cli("start", "n0", "--yes").returncode == 0
    node.wait_ready()


@pytest.mark.usefixtures("quick_commands")
def test_only_a_start_cancels_the_drain_of_a_group(node: Node) -> None:
    node.wait_members(p="in", d="in")
    assert node.cli("stop", "worker", "--drain", "--yes").returncode == 2
    busy, pid = PendingRequest(node, D, 240), node.pids()[D]
    with ThreadPoolExecutor() as pool:
        stop = pool.submit(node.cli, "stop", "d", "--drain", "--yes")
        node.wait("the drain", lambda: node.members()[D] != "in")
        assert node.cli("resume", "d", "--yes").returncode == 0
        assert node.status()["cluster_groups"]["d"]["state"] == "draining"
        assert node.cli("start", "d", "--yes").returncode == 0
    assert (stop.result().returncode, "cancelled" in stop.result().stderr) == (1, True)
    assert busy.tokens() == 240
    ended_at = time.time()
    # The proxy still drops the rank once it is idle, so yrnode has to add it again.
    node.wait("its return", lambda: any(e["type"] == "backend-added" and e["at"] > ended_at for e in node.events()))
    node.wait_members(p="in", d="in")
    assert node.pids()[D] == pid


@pytest.mark.usefixtures("quick_commands")
def test_a_restart_waits_for_a_limited_time(node: Node) -> None:
    node.wait_members(p="in", d="in")
    busy, before = PendingRequest(node, D, 1800, is_direct=True), len(node.events())
    found = node.cli("restart", "d", "--drain", "2s", "--yes", timeout=200)
    node.wait("the restart", lambda: node.marks("group-restarting", since=before))
    events = {event["type"]: event for event in node.events()[before:]}
    assert (found.returncode, events["drain-timeout"]["message"] in found.stderr) == (0, True)
    assert events["group-restarting"]["at"] - events["operator-restart"]["at"] >= 2
    assert busy.tokens() < 1800
    node.wait_ready()


@pytest.mark.usefixtures("quick_commands")
def test_a_drain_continues_after_a_restart_of_yrnode_until_an_operator_starts_the_node(node: Node) -> None:
    node.wait_members(p="in", d="in")
    stuck = PendingRequest(node, D, 4, prompt=f"{time.time_ns()} [fake:stuck]")
    errors: list[str] = []
    command = threading.Thread(target=lambda: errors.append(node.cli("drain", "--yes", timeout=200).stderr))
    command.start()
    node.wait("a drain", lambda: (node.status().get("drain") or {}).get("unfinished_requests"), 60)
    node.kill()
    node.start()
    node.wait("the drain again", lambda: (node.status().get("drain") or {}).get("unfinished_requests"), 60)
    assert node.cli("start", "n0", "--yes").returncode == 0
    node.wait("no drain", lambda: node.status()["drain"] is None, 30)
    # The proxy does not add a backend again while it has any request: until then it is draining.

    def list_states() -> list[tuple[str, str]]:
        return [(backend["state"], backend["desired"]) for backend in node.status()["router"]["backends"]]

    node.wait("draining backends", lambda: list_states() == [("leaving", "present")] * 2, 30)
    assert node.cli("restart", "router", "--yes").returncode == 0
    node.wait_members(p="in", d="in")
    command.join(scale(200))
    assert errors
    assert {node.component(r)["state"] for r in (P, D)} == {"ready"}
    node.close()
    assert stuck.tokens() == 0
