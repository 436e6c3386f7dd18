"""Requests of operators: messages, exit codes and timeouts, depending on the daemon's answer."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.api.fake_node_handle import NOT_DRAINED, START, FakeNodeHandle, create_impact
from tests.cli.command_line import run_command
from yrnode.api.server import ApiServer
from yrnode.cli.main import COMMANDS, create_parser
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import EventType
from yrnode.model.timeouts import ACCEPT_TIMEOUT_S
from yrnode.process.lock import lock_node
from yrnode.telemetry.event_file import EVENTS_FILE, read_events

RunRequest = Callable[..., tuple[int, str, str]]
DISK_FULL = "/state/operator-requests.json: No space left on device"


class FakeClient:
    """A daemon that accepts all requests. `result` is added to its answers."""

    result: dict[str, Any] = {}  # noqa: RUF012  set by a test
    timeouts: list[float] = []  # noqa: RUF012

    def __init__(self, location: object, timeout: float = 5.0) -> None:
        self.timeouts.append(timeout)

    def post(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        dry_run = body.get("dry_run", False)
        impact = create_impact(path.rpartition("/")[2], body["target"], components=["worker"], accepted=not dry_run)
        impact |= {"applies_without_components": True, "router": [], "others": [], "risks": [], **NOT_DRAINED}
        return impact if dry_run else {**impact, **self.result}

    def get_json(self, path: str) -> Any:
        if path.startswith("/status"):
            return {"node": "n0", "components": {"worker": {"state": "stopped"}}, "drain": None}
        return [{"seq": 1, "target": "n0", "type": "drained", "message": "all requests finished"}]


@pytest.fixture
def run_request(monkeypatch: pytest.MonkeyPatch, run_main: RunRequest) -> RunRequest:
    def run(*args: str, **result: Any) -> tuple[int, str, str]:
        client = type("Client", (FakeClient,), {"result": result})
        for module in ("control", "drain"):
            monkeypatch.setattr(f"yrnode.cli.{module}.DaemonClient", client)
            monkeypatch.setattr(f"yrnode.cli.{module}.locate_daemon", lambda args: None)
        FakeClient.timeouts.clear()
        return run_main(*args, "--yes")

    return run


@pytest.mark.parametrize("verb", ["pause", "resume"])
def test_nodes_that_have_not_confirmed_a_pause_are_named(run_request: RunRequest, verb: str) -> None:
    code, out, err = run_request(verb, unconfirmed_nodes=["n1", "n2"])
    assert code == 0
    assert "n1, n2" in err
    assert f"{verb} all: accepted" in out
    assert run_request("stop", "worker")[0] == 0
    assert max(FakeClient.timeouts) == 5.0
    assert run_request(verb, "worker")[0] == 0
    # The daemon identifies the user, waits for the other nodes, and answers.
    assert min(FakeClient.timeouts) > ACCEPT_TIMEOUT_S + 2


@pytest.mark.parametrize("command", [("stop", "worker"), ("pause",), ("drain",)], ids=lambda command: command[0])
def test_a_request_that_could_not_be_saved_fails(run_request: RunRequest, command: tuple[str, ...]) -> None:
    code, _, err = run_request(*command, save_error=DISK_FULL)
    assert code == 1
    assert DISK_FULL in err
    assert run_request(*command, save_error="")[::2] == (0, "")
    code, out, err = run_request(*command, "-o", "json", save_error=DISK_FULL)
    assert (code, json.loads(out)["save_error"]) == (1, DISK_FULL)


@pytest.mark.parametrize("verb", ["resume", "start", "restart"])
def test_a_request_that_an_earlier_one_blocks_fails(run_request: RunRequest, verb: str) -> None:
    code, out, _ = run_request(verb, "serve", obstacles=["all stays paused"])
    assert (code, "all stays paused" in out) == (1, True)


@pytest.mark.parametrize(
    ("line", "timeout_s"), [("restart serve", 60), ("restart serve --drain 2s", 2), ("stop serve", None)]
)
def test_only_a_restart_drains_by_default(
    run_request: RunRequest, monkeypatch: pytest.MonkeyPatch, line: str, timeout_s: int | None
) -> None:
    bodies: list[dict[str, Any]] = []
    post = FakeClient.post
    monkeypatch.setattr(
        FakeClient, "post", lambda client, path, body: bodies.append(body) or post(client, path, body)
    )
    assert run_request(*line.split())[0] == 0
    assert bodies[-1].get("timeout_s") == timeout_s


def test_help_offers_a_node_only_where_it_is_accepted() -> None:
    helps = {verb: create_parser(verb)._actions[1].help or "" for verb in ("start", "stop", "restart", "pause")}
    assert {verb for verb, text in helps.items() if "a node" in text} == {"start", "stop"}
    assert {verb for verb in helps if "a node" in COMMANDS[verb][1]} == {"start", "stop"}


async def test_a_rejected_request_is_1_and_an_invalid_one_is_2(
    node: FakeNodeHandle, api: ApiServer, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for error, code in ((RequestRejected("shutting down; retry"), 1), (UsageError("no such thing"), 2)):

        async def reject(*_: object, error: Exception = error) -> dict[str, Any]:
            raise error

        monkeypatch.setattr(node, "request_control", reject)
        assert await run_command("stop", "worker", "--yes", "--config", file) == (code, "", f"{error}\n")


async def clean_leftover(file: Path, *options: str) -> None:
    """Run `yrnode clean` with a leftover file to remove."""
    leftover = file.parent / "run" / "worker.json.unreadable-1"
    leftover.parent.mkdir(exist_ok=True)
    leftover.write_text("{")
    code, _, err = await run_command("clean", "--config", file, *options)
    assert code in (0, 1), "leftovers of other programs on this host count too"
    assert err == ""
    assert leftover.exists() is ("--dry-run" in options)


async def test_the_daemon_records_who_has_removed_leftovers(node: FakeNodeHandle, api: ApiServer, file: Path) -> None:
    with lock_node(file.parent / "state"):
        await clean_leftover(file, "--dry-run")
        assert node.events.list_events_after(0) == []
        await clean_leftover(file, "--yes")
    (event,) = node.events.list_events_after(0)
    assert (event.target, event.type, event.reason) == ("yrnode", EventType.OPERATOR_CLEAN, "operator")
    assert f"(uid {os.geteuid()}, pid {os.getpid()}: " in event.message
    assert f"removed files {file.parent}/run/worker.json.unreadable-1" in event.message


async def test_without_a_daemon_its_events_file_records_it(node: FakeNodeHandle, file: Path) -> None:
    first = node.events.emit("worker", EventType.STOPPING, START)
    node.events.close()
    node.events.flush()
    await clean_leftover(file, "--yes")
    before, event = read_events(file.parent / "state" / EVENTS_FILE, 10)
    assert before == first
    assert (event.seq, event.target, event.type) == (first.seq + 1, "yrnode", EventType.OPERATOR_CLEAN)
    assert f"pid {os.getpid()}" in event.message
    assert "removed files " in event.message


async def test_a_daemon_that_cannot_record_it_is_reported(file: Path) -> None:
    state, leftover = file.parent / "state", file.parent / "run" / "worker.json.unreadable-1"
    leftover.parent.mkdir()
    leftover.write_text("{")
    with lock_node(state):
        _, _, err = await run_command("clean", "--yes", "--config", file)
    assert not leftover.exists()
    assert "events" in err
    assert not (state / EVENTS_FILE).exists()
