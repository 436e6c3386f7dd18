"""`yrnode drill` shows what restarts, asks, and compares it with what did restart."""

from __future__ import annotations

import asyncio
import io
import json
import os
import pty
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.api.fake_node_handle import FakeNodeHandle, snapshot, view
from tests.cli.command_line import read_line, run_command, start_process
from tests.support.waiting import scale, until
from yrnode.api.server import ApiServer
from yrnode.features.drill import command
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.lifecycle import ComponentState, Tier

IMPACT: dict[str, Any] = {
    "request": "drill",
    "drill": "kill",
    "target": "rank/serve/0",
    "components": ["rank/serve/1", "rank/serve/0"],
    "coupled_groups": ["decode"],
    "untouched": ["etcd", "worker"],
    "groups": ["serve", "decode"],
    "nodes": ["n0", "n1", "n2"],
    "cache_users": [],
    "cache_notes": [],
    "ranks": 8,
    "typical_s": 130.0,
}


def test_the_impact_names_components_groups_nodes_and_time() -> None:
    title, components, extent, time = command.format_drill_impact(IMPACT)
    assert title.startswith("drill kill rank/serve/0: ")
    assert all(name in components for name in ("rank/serve/1, rank/serve/0", "decode", "etcd, worker"))
    assert "8 ranks of serve, decode on n0, n1, n2" in extent
    assert "2 min 10 s" in time
    assert "not known" in command.format_drill_impact({**IMPACT, "typical_s": None})[-1]


def test_the_impact_of_a_drill_without_a_component() -> None:
    etcd = command.format_drill_impact({**IMPACT, "drill": "etcd-empty", "target": "etcd"})
    assert "set aside" in etcd[0]
    daemon = command.format_drill_impact({**IMPACT, "drill": "daemon-kill", "target": "yrnode", "nodes": ["n0"]})
    assert "restarts no component" in daemon[1]


@pytest.mark.parametrize("words", [("kill", "worker"), ("etcd-empty",), ("daemon-kill",)], ids="-".join)
async def test_no_fault_is_injected_without_a_confirmation(
    file: Path, node: FakeNodeHandle, api: ApiServer, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    code, out, err = await run_command("drill", *words, "--config", file)
    assert (code, node.asked) == (2, [])
    assert out.startswith(f"drill {words[0]} ")
    assert "  restarts " in out
    assert "--yes" in err
    code, out, err = await run_command("drill", *words, "--dry-run", "-o", "json", "--config", file)
    assert (code, node.asked, json.loads(out)["drill"], json.loads(out)["accepted"]) == (0, [], words[0], False)
    assert err.startswith(f"drill {words[0]} ")


async def test_no_as_an_answer_cancels_the_drill(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    ours, theirs = pty.openpty()
    try:
        process = await start_process("drill", "kill", "worker", "--config", file, stdin=theirs)
        os.close(theirs)
        assert (await read_line(process)).startswith("drill kill worker: ")
        os.write(ours, b"n\n")
        _, err = await asyncio.wait_for(process.communicate(), scale(15))
        assert (process.returncode, node.asked) == (1, [])
        assert b"cancelled" in err
    finally:
        os.close(ours)


async def test_a_node_that_is_not_ready_is_left_alone(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.STARTING))
    code, out, err = await run_command("drill", "kill", "worker", "--yes", "--config", file)
    assert (code, out, node.asked) == (1, "", [])
    assert "not ready" in err


async def restart_components(node: FakeNodeHandle, *names: str) -> None:
    """What the daemon reports after a drill that kills the worker and restarts these components."""
    await until(lambda: node.asked)
    restarted = {name: replace(node.state.components[name], instance=f"{name} new") for name in names}
    node.events.emit("worker", EventType.STOPPING, Cause(Reason.EXITED, "exited"))
    node.state = replace(node.state, components={**node.state.components, **restarted})
    node.events.emit("yrnode", EventType.NODE_READY, Cause(Reason.READY, "ready"))


@pytest.mark.parametrize(
    ("names", "code", "timeout"), [(("worker", "rank/serve/0"), 0, "20s"), (("worker", "router"), 1, "1s")]
)
async def test_a_drill_passes_only_if_the_expected_components_restart(
    file: Path,
    node: FakeNodeHandle,
    api: ApiServer,
    monkeypatch: pytest.MonkeyPatch,
    names: tuple[str, ...],
    code: int,
    timeout: str,
) -> None:
    """The ranks restart with the worker."""
    inject_fault = node.inject_fault

    async def request_with_ranks(*args: Any) -> dict[str, Any]:
        return {**await inject_fault(*args), "untouched": ["etcd", "router"], "detected_by": ["worker"]}

    monkeypatch.setattr(node, "inject_fault", request_with_ranks)
    options = ("--yes", "--reason", "test", "--timeout", timeout, "-o", "json", "--config", file)
    command = asyncio.ensure_future(run_command("drill", "kill", "worker", *options))
    await asyncio.wait_for(restart_components(node, *names), scale(30))
    exit_code, out, _ = await command
    result = json.loads(out)
    assert (exit_code, result["passed"], result["restarted"]) == (code, not code, list(names))
    assert ",".join(result) == "drill,target,detected_ms,recovered_ms,restarted,untouched,passed,reason"
    assert [(verb, target, reason) for verb, target, _, reason in node.asked] == [("drill-kill", "worker", "test")]


async def test_a_daemon_is_killed_only_after_it_has_recorded_the_drill(
    file: Path, node: FakeNodeHandle, api: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    killed: list[tuple[int, int]] = []
    # The process that listens is this one.
    monkeypatch.setattr(
        "yrnode.features.drill.command.send_signal", lambda *call: killed.append((call[-1], len(node.asked)))
    )
    options = ("--yes", "--reason", "test", "--timeout", "100ms", "-o", "json", "--config", file)
    code, out, _ = await run_command("drill", "daemon-kill", *options)
    assert (code, killed) == (1, [(signal.SIGKILL, 1)])
    requests = [(verb, target, reason) for verb, target, _, reason in node.asked]
    assert requests == [("drill-daemon-kill", "yrnode", "test")]
    assert "not restarted" in json.loads(out)["reason"]


def test_a_lost_rank_that_returns_counts_as_restarted_and_a_failing_service_does_not() -> None:
    states = {"rank/serve/0": "ready", "rank/serve/1": "stopped", "service/exporter": "backoff"}
    before = {"components": {name: {"state": state, "instance": "old"} for name, state in states.items()}}
    after = {"components": {name: {"state": "ready", "instance": "new"} for name in states}}
    assert command._list_restarted(before, after) == ["rank/serve/0", "rank/serve/1"]
