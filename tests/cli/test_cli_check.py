"""`yrnode check` on this machine: findings, exit codes, duration, and that it changes nothing."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cluster_file import node_file
from tests.support.etcd import WHEEL_ETCD
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import change_file
from yrnode.cli.check import format_findings
from yrnode.programs.base.preflight.finding import Finding

pytestmark = pytest.mark.usefixtures("forked_programs")


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(1, cache=True), start=False) as node:
        yield node


def as_json(node: RunningNode, code: int) -> dict[str, Any]:
    done = node.cli("check", "-o", "json", timeout=90)
    assert done.returncode == code, done
    found: dict[str, Any] = json.loads(done.stdout)
    assert done.stderr.splitlines() == found["host"]
    assert found["ok"] is (code == 0)
    return found


def by_name(found: dict[str, Any]) -> dict[str, dict[str, str]]:
    return {c["name"]: c for c in found["checks"]}


def test_this_machine_can_run_the_fake_vllm(node: RunningNode) -> None:
    change_file(node, {"bin.etcd": WHEEL_ETCD})
    before = sorted(node.dir.rglob("*"))
    found = as_json(node, 0)
    assert {"file", "errors", "notes", "cluster", "nodes", "groups"} <= set(found)
    checks = by_name(found)
    names = ("directories", "programs", "ports", "memory", "hash seed", "yr.datasystem", "dscli version")
    assert {name: checks[name]["severity"] for name in names} == dict.fromkeys(names, "good")
    # The etcd of the wheel has an old version.
    assert checks["etcd version"]["severity"] == "warning"
    assert checks["other nodes"]["severity"] == "not here"
    assert {frozenset(c) for c in found["checks"]} == {frozenset({"name", "needed", "severity", "message", "advice"})}
    assert all(c["advice"] for c in found["checks"] if c["severity"] in ("warning", "blocker"))
    done = node.cli("check", timeout=90)
    assert (done.returncode, done.stderr) == (0, "")
    lines = done.stdout.splitlines()
    assert lines[0].startswith(f"{node.config}: valid: cluster ")
    assert "good      ports: free" in lines
    at = next(i for i, line in enumerate(lines) if line.startswith("warning   etcd version: 3.5.1"))
    assert [line.split(":")[0].strip() for line in lines[at + 1 : at + 3]] == ["needed", "advice"]
    assert sorted(node.dir.rglob("*")) == before, "a check must change nothing"


def test_a_blocker_is_exit_1_with_its_line(node: RunningNode) -> None:
    change_file(node, {"datasystem.shared_memory": "900TB", "bin.dscli": "/nowhere/dscli"})
    found = as_json(node, 1)
    checks = by_name(found)
    assert [checks[name]["severity"] for name in ("memory", "programs")] == ["blocker", "blocker"]
    assert any("bin.dscli" in line and "/nowhere/dscli" in line for line in found["host"])
    note = "to make this a warning, set warn_only: [memory] in the cluster file"
    ending = f"for datasystem.shared_memory) ({note}); lower datasystem.shared_memory"
    assert any(ending in line for line in found["host"])
    # Problems that yrnode waits for or repairs do not prevent its start.
    done = node.cli("run")
    assert (done.returncode, "/nowhere/dscli" in done.stderr, "shared_memory" in done.stderr) == (2, True, False)


def test_a_program_that_hangs_does_not_delay_the_check(node: RunningNode) -> None:
    slow = node.dir / "slow"
    slow.write_text("#!/bin/sh\nsleep 77\n")
    slow.chmod(0o755)
    change_file(node, {"bin.dscli": slow})
    checks = by_name(as_json(node, 0))
    assert checks["dscli version"]["message"] == "no response within 5 s"
    assert checks["yr.datasystem"]["severity"] == "good"


def test_run_logs_each_warning_once(node: RunningNode) -> None:
    change_file(node, {"groups.serve.env.PYTHONHASHSEED": "random"})
    assert by_name(as_json(node, 1))["hash seed"]["severity"] == "blocker"
    # It affects only the hit rate.
    node.start()
    node.wait("a listener", lambda: node.get("/livez")[0] == 200)
    assert node.stop() == 0
    assert node.output.read_text().count("check: hash seed: PYTHONHASHSEED is not fixed") == 1


def test_blockers_are_shown_last() -> None:
    found = [
        Finding.blocker("b", "bad", "better", "do it"),
        Finding.ok("g", "fine", "4096"),
        Finding.warning("w", "odd", "", "look"),
        Finding.not_applicable("n", "no NPU"),
    ]
    assert format_findings(found) == [
        "good      g: fine (needed: 4096)",
        "not here  n: no NPU",
        "warning   w: odd",
        "            advice: look",
        "blocker   b: bad",
        "            needed: better",
        "            advice: do it",
    ]
