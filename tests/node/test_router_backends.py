"""The backends of the router are the ready ranks. With a real daemon, fake vLLM and a fake of the sample proxy."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.node import NO_PROBES
from tests.support.rank_client import ask
from tests.support.routed_node import FAKE_PROXY, PROXY, D, Node, P, running, split

pytestmark = pytest.mark.long
_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


@pytest.fixture(scope="module")
def gate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """No rank starts while this file exists."""
    return tmp_path_factory.mktemp("gate") / "closed"


@pytest.fixture(scope="module")
def node(gate: Path) -> Iterator[Node]:
    vllm = gate.with_name("vllm")
    command = f'exec {sys.executable} -m yrnode.fake_vllm "$@"'
    vllm.write_text(f"#!/bin/sh\nwhile [ -e {gate} ]; do sleep 0.1; done\n{command}\n")
    vllm.chmod(0o755)
    with running(split().replace("[python, -m, yrnode.fake_vllm]", str(vllm))) as found:
        yield found


@contextlib.contextmanager
def freeze(node: Node, name: str) -> Iterator[None]:
    """The component is paused, or yrnode would replace it within seconds."""
    assert node.cli("pause", name, "--yes").returncode == 0
    os.kill(pid := node.pids()[name], signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
        node.wait_ready()
        assert node.cli("resume", name, "--yes").returncode == 0


def test_ready_ranks_are_backends_and_serve_requests(node: Node) -> None:
    node.wait_members(p="in", d="in")
    assert node.listed() == {node.url(P), node.url(D)}
    assert sorted(node.marks("backend-added")) == [("backend-added", D), ("backend-added", P)]
    assert ask(node.router, 10)["usage"]["completion_tokens"] == 4


def test_a_rank_is_removed_before_it_stops_and_added_when_it_is_ready(node: Node, gate: Path) -> None:
    node.wait_members(p="in", d="in")
    before = len(node.events())
    gate.touch()
    try:
        assert node.cli("restart", "p", "--yes").returncode == 0
        node.wait("p out", lambda: node.members()[P] == "out")
        assert node.listed() == {node.url(D)}
    finally:
        gate.unlink()
    node.wait_ready()
    node.wait_members(p="in", d="in")
    marks = [
        m for m in node.marks("rank-deregistered", "stopped", "ready", "backend-added", since=before) if m[1] == P
    ]
    assert marks == [("rank-deregistered", P), ("stopped", P), ("ready", P), ("backend-added", P)]
    assert ("backend-removed", P) in node.marks("backend-removed", since=before)
    assert not [m for m in node.marks("backend-added", "backend-removed", since=before) if m[1] == D], (
        "d is not affected"
    )


def test_a_killed_rank_is_removed(node: Node) -> None:
    node.wait_members(p="in", d="in")
    before = len(node.events())
    os.kill(node.pids()[D], signal.SIGKILL)
    node.wait("d out", lambda: ("backend-removed", D) in node.marks("backend-removed", since=before))
    node.wait_members(p="in", d="in")
    out = next(e for e in node.events()[before:] if (e["type"], e["target"]) == ("backend-removed", D))
    assert "SIGKILL" in out["message"] or "generation" in out["message"]


def test_a_restarted_router_gets_only_the_ready_ranks(node: Node) -> None:
    node.wait_members(p="in", d="in")
    assert node.cli("stop", "p", "--yes").returncode == 0
    node.wait_members(p="out", d="in")
    node.wait("p stopped", lambda: node.component(P)["state"] == "stopped")
    assert node.cli("start", "p", "--yes").returncode == 0
    before = node.component("router")
    os.kill(before["pid"], signal.SIGKILL)
    # It starts only when all ranks are ready, and its command line contains both.
    node.wait("another router", lambda: node.component("router")["instance"] not in ("", before["instance"]))
    node.wait_ready()
    node.wait_members(p="in", d="in")
    assert node.listed() == {node.url(P), node.url(D)}


def test_a_frozen_router_does_not_prevent_a_stop(node: Node) -> None:
    node.wait_members(p="in", d="in")
    before = len(node.events())
    with freeze(node, "router"):
        assert node.cli("restart", "d", "--drain", "0s", "--yes").returncode == 0
        found = node.wait(
            "d left", lambda: [e for e in node.events()[before:] if e["type"] == "deregistration-failed"], 20
        )[-1]
        stop = next(e for e in node.events()[before:] if (e["target"], e["type"]) == (D, "stopping"))
        assert "2 s" in found["message"]
        assert found["seq"] > stop["seq"]
    node.wait_ready()
    node.wait_members(p="in", d="in")


@pytest.mark.slow
@pytest.mark.skipif(str(FAKE_PROXY) != PROXY, reason="only the fake proxy can do it")
def test_an_unanswered_removal_delays_a_stop_by_two_seconds_and_pending_requests_are_finished() -> None:
    node = Node(split(", fake-token-time: 0.05", "fake-remove-waits: true") + NO_PROBES)
    answers: list[Any] = []
    try:
        node.start()
        node.wait_ready()
        node.wait_members(p="in", d="in")
        busy = threading.Thread(target=lambda: answers.append(ask(node.router, 60, max_tokens=160)))
        busy.start()
        load = f"http://{node.url(D)}/load"
        node.wait("a request", lambda: json.load(_OPEN(load, timeout=5))["server_load"], 30)
        before = len(node.events())
        assert node.cli("restart", "d", "--drain", "0s", "--yes").returncode == 0
        left = node.wait(
            "d left", lambda: [e for e in node.events()[before:] if e["type"] == "deregistration-failed"], 20
        )[-1]
        stop = next(e for e in node.events()[before:] if (e["target"], e["type"]) == (D, "stopping"))
        assert "2 s" in left["message"]
        assert left["at"] - stop["at"] > 1.9
        busy.join(60)
        # The rank has finished its request before it stopped.
        assert answers[0]["usage"]["completion_tokens"] == 160
        node.wait_ready()
        node.wait_members(p="in", d="in")
        assert node.listed() == {node.url(P), node.url(D)}
    finally:
        node.close()


def list_desired(node: Node) -> set[str]:
    return {backend["desired"] for backend in node.status()["router"]["backends"]}


def test_without_etcd_the_router_keeps_its_backends(node: Node) -> None:
    node.wait_members(p="in", d="in")
    before = len(node.events())
    with freeze(node, "etcd"):
        node.wait("undecided backends", lambda: list_desired(node) == {"unchanged"}, 20)
        assert node.listed() == {node.url(P), node.url(D)}
    node.wait("desired backends", lambda: list_desired(node) == {"present"}, 30)
    assert node.marks("backend-removed", since=before) == []
