"""Differences between nodes, reported by the daemon or found in etcd, and checks that run at the same time."""

from __future__ import annotations

import asyncio
import json
import threading
from pathlib import Path

import pytest

import yrnode
from tests.programs.preflight.contexts import create_context, list_severities
from tests.support.etcd import ETCD_35, free_port, start_etcd
from tests.support.waiting import scale
from yrnode.explain.status.node_differences import compare_nodes
from yrnode.model.cluster import PROTOCOL_VERSION, NodeRegistration
from yrnode.programs import node_differences, node_facts
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.parallel import run_concurrently
from yrnode.programs.node_differences import OtherNode
from yrnode.store import codec
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys

OWN = NodeRegistration("a", version="1.0", facts={"model of serve": "m1", "vllm": "0.18.0"})


@pytest.mark.parametrize(
    ("peer", "lines"),
    [
        (NodeRegistration("b", version="1.0"), []),
        (
            NodeRegistration("b", version="1.0", facts={"CANN": "8.5.0"}),
            [],
        ),
        (NodeRegistration("b", version="1.1"), ["version 1.1 instead of 1.0"]),
        (NodeRegistration("b", version="1.0", protocol_version=7), [f"protocol 7 instead of {PROTOCOL_VERSION}"]),
        (NodeRegistration("b", version="1.0", facts={"model of serve": "m2"}), ["model of serve m2 instead of m1"]),
        (
            NodeRegistration("b", version="1.0", facts={"model of serve": "m1", "vllm": "0.9"}),
            ["vllm 0.9 instead of 0.18.0"],
        ),
    ],
)
def test_comparing_two_nodes(peer: NodeRegistration, lines: list[str]) -> None:
    found = compare_nodes(OWN, peer)
    assert len(found) == len(lines)
    assert all(line in difference for line, difference in zip(lines, found, strict=True))


def test_the_facts_are_part_of_the_registration() -> None:
    value = codec.encode(OWN)
    assert codec.decode_as(NodeRegistration, value) == OWN
    old = {k: v for k, v in json.loads(value).items() if k != "facts"}
    assert codec.decode_as(NodeRegistration, json.dumps(old).encode()).facts == {}


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ({}, [("good", "0 of 2 compared, 2 not started yet, no differences")]),
        ({"n1": OtherNode()}, [("good", "1 of 2 compared, 1 not started yet, no differences")]),
        (
            {"n1": OtherNode(), "n2": OtherNode(["version 2 instead of 1"])},
            [("warning", "n2 has version 2 instead of 1")],
        ),
    ],
)
def test_differences_are_warnings(others: dict[str, OtherNode], expected: list[tuple[str, str]]) -> None:
    found = [
        f
        for f in node_differences.evaluate_node_differences(others, ("n0", "n1", "n2"))
        if f.name == node_differences.NAME
    ]
    assert [(f.severity.value, f.message) for f in found] == expected


@pytest.mark.parametrize(
    ("offsets", "verdict", "words"),
    [
        ((None, None), "not here", ""),
        ((0.25, None), "good", "at most 0.25 s apart"),
        ((-0.5, 0.9), "good", "at most 0.90 s apart"),
        ((-3.0, 61.0), "warning", "n1 is 3.0 s behind, n2 is 61.0 s ahead"),
    ],
)
def test_clocks_that_are_wrong(offsets: tuple[float | None, float | None], verdict: str, words: str) -> None:
    others = {f"n{i}": OtherNode((), offset) for i, offset in enumerate(offsets, 1)}
    (found,) = (
        f
        for f in node_differences.evaluate_node_differences(others, ("n0", "n1", "n2"))
        if f.name == node_differences.CLOCKS
    )
    assert found.severity == verdict
    assert words in found.message


def test_the_status_of_the_daemon() -> None:
    told: dict[str, dict[str, object]] = {
        "n1": {"up": True, "differences": ["x"], "clock_offset_s": 1.5},
        "n2": {"up": False, "differences": [], "clock_offset_s": 9.0},
        # one of an earlier version
        "n3": {"up": True, "differences": []},
        "n4": {"up": None},
    }
    assert node_differences.parse_peer_status(told) == {"n1": OtherNode(["x"], 1.5), "n3": OtherNode([], None)}


TWO = """
cluster: c
nodes: {n0: {address: 127.0.0.1}, n1: {address: 127.0.0.2}}
etcd: {external: [URL]}
groups: {serve: {ranks: {n0: 1, n1: 1}, model: MODEL, kv_connector: {ascend_store: {}}}}
bin: {vllm: [/bin/sh]}
"""


def test_nodes_are_compared_in_etcd_without_a_daemon(tmp_path: Path) -> None:
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text("{}")
    with start_etcd(tmp_path / "etcd", ETCD_35) as etcd:
        here = create_context(tmp_path, TWO.replace("URL", etcd.url).replace("MODEL", str(model)))
        assert list_severities(node_differences.check_node_differences(here)) == ["not here"]
        mine = NodeRegistration("own", version=yrnode.__version__, facts=node_facts.collect_node_facts(here))
        assert mine.facts["PYTHONHASHSEED of serve"] == "0"
        theirs = NodeRegistration("x", version=yrnode.__version__, facts={**mine.facts})
        put(etcd.url, {"n0": mine, "n1": theirs})
        assert list_severities(node_differences.check_node_differences(here)) == ["good", "not here"]
        changed = {**mine.facts, "PYTHONHASHSEED of serve": "7", "model of serve": "0123456789ab"}
        put(
            etcd.url,
            {"n1": NodeRegistration("x", version="0.0", facts=changed)},
        )
        found = [f.message for f in node_differences.check_node_differences(here)][:-1]
        assert len(found) == 3
        assert all(message.startswith("n1 has ") for message in found)
        for part in ("version 0.0", "PYTHONHASHSEED of serve 7", "model of serve 0123456789ab"):
            assert any(part in message for message in found)


def put(url: str, peers: dict[str, NodeRegistration]) -> None:
    async def run() -> None:
        store, keys = Store(HttpTransport((url,), timeout_s=5.0)), ClusterKeys("c")
        for name, peer in peers.items():
            await store.put(keys.node(name), codec.encode(peer))
        await store.close()

    asyncio.run(run())


def test_unavailable_etcd_is_a_timeout(tmp_path: Path) -> None:
    here = create_context(tmp_path, TWO.replace("URL", f"http://127.0.0.1:{free_port()}").replace("MODEL", "m"))
    (found,) = node_differences.check_node_differences(here)
    assert (found.severity, "unavailable" in found.message) == ("not here", True)


# all checks together


def test_a_check_that_hangs_or_fails_does_not_affect_others(tmp_path: Path) -> None:
    over = threading.Event()

    def hangs(at: PreflightContext) -> list[Finding]:
        over.wait(scale(60))
        return []

    def breaks(at: PreflightContext) -> list[Finding]:
        raise ZeroDivisionError("x")

    checks = {"one": lambda at: [Finding.ok("one", "fine")], "two": hangs, "three": breaks, "four": lambda at: []}
    found = run_concurrently(list(checks.items()), create_context(tmp_path), 2.0)
    over.set()
    assert [(f.name, f.severity.value) for f in found] == [("one", "good"), ("two", "warning"), ("three", "warning")]
    assert "no result within" in found[1].message
    assert "ZeroDivisionError" in found[2].message


def test_a_line_has_the_message_and_the_advice() -> None:
    found = Finding.blocker("memory", "8 MB free", "64 MB", "make room; or use another path")
    assert found.line == "memory: 8 MB free (needed: 64 MB); make room; or use another path"
    assert Finding.blocker("memory", "disk full", "", "make room").line == "disk full; make room"
