"""`yrnode incidents`, and `status`, `events` and `logs` with a name."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from tests.api.fake_node_handle import START, FakeNodeHandle, snapshot
from tests.cli.command_line import INCIDENT, create_restarting_snapshot, follow_process, read_line, run_command
from yrnode.cli.events import format_event
from yrnode.model.event import EventType
from yrnode.model.incident import Affected, IncidentSummary

pytestmark = pytest.mark.usefixtures("api")

SUMMARY = IncidentSummary(INCIDENT, (Affected("serve"),))


@pytest.fixture(autouse=True)
def restart_group(node: FakeNodeHandle) -> None:
    node.state = create_restarting_snapshot()
    node.events.emit("serve/2", EventType.INCIDENT_OPENED, INCIDENT.culprits[0], incident=SUMMARY)
    for target in ("serve", "rank/serve/0", "rank/serve2/0", "worker"):
        node.events.emit(target, EventType.STARTING, START)


async def list_targets(file: Path, *args: str) -> list[str]:
    code, out, _ = await run_command("events", *args, "-o", "json", "--config", file)
    assert code == 0
    return [json.loads(line)["target"] for line in out.splitlines()]


@pytest.mark.parametrize(
    ("name", "code", "texts"),
    [
        ("worker", 0, ("worker on n0: ready for", "pid: 12", "restarts: 0", "health  ok")),
        ("rank/serve/0", 1, ("rank/serve/0 on n0: starting", "rank/serve/1 on n1 exited")),
        ("serve", 1, ("group serve: restarting", "generation: 2", "rank/serve/1 on n1 exited")),
        ("n0", 1, ("node n0: up", "yrnode: 9.9.9", "not ready: rank/serve/0")),
        ("n1", 1, ("node n1: absent", "components: rank/serve/1", "rank/serve/1 on n1 exited")),
        ("serve/2", 1, ("incident serve/2: open", "no action needed", "#3 rank/serve/0 starting")),
    ],
)
async def test_status_of_a_name(file: Path, name: str, code: int, texts: tuple[str, ...]) -> None:
    result, out, err = await run_command("status", name, "--config", file)
    assert (result, err) == (code, "")
    assert [text for text in texts if text not in out] == []
    assert json.loads((await run_command("status", name, "-o", "json", "--config", file))[1])["state"] in texts[0]


async def test_a_component_of_another_node(file: Path) -> None:
    expected = "rank/serve/1 runs on n1, not on n0; run there: yrnode status rank/serve/1\n"
    assert await run_command("status", "rank/serve/1", "--config", file) == (2, "", expected)


@pytest.mark.parametrize("command", ["status", "events", "logs", "incidents"])
async def test_an_unknown_name_is_one_line(file: Path, command: str) -> None:
    code, out, err = await run_command(command, "srve &", "--config", file)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert "srve &" in err


async def test_a_past_incident_shows_where_the_time_went(file: Path, node: FakeNodeHandle) -> None:
    node.state = snapshot()
    assert "at least 0 s" in (await run_command("incidents", "--config", file))[1]
    summary = replace(SUMMARY, duration_s=200.0, phases={"detected": 0.5, "stopped": 10.0, "ready": 190.0})
    node.events.emit("serve/2", EventType.INCIDENT_CLOSED, START, incident=summary)
    for command in ("incidents", "incidents serve/2", "status serve/2"):
        code, out, _ = await run_command(*command.split(), "--config", file)
        assert code == 0
        assert all(text in out for text in ("closed", "3 min 20 s", "rank/serve/1 on n1 exited with code 1"))
        assert "time spent: detect 0.5 s, stop 9.5 s, start 3 min, wait for other nodes 10.0 s" in out


async def test_events_by_name(file: Path) -> None:
    assert await list_targets(file, "serve") == ["serve/2", "serve", "rank/serve/0"]
    assert await list_targets(file, "serve", "-n", "1") == ["rank/serve/0"]
    assert await list_targets(file, "n1") == await list_targets(file, "rank/serve/1") == ["serve/2"]
    assert await list_targets(file, "cache") == ["worker"]
    assert await list_targets(file, "router") == []


async def test_events_by_age(file: Path, node: FakeNodeHandle, monkeypatch: pytest.MonkeyPatch) -> None:
    an_hour_ago = time.time() - 3600
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: an_hour_ago)
        for _ in range(60):
            node.events.emit("etcd", EventType.STARTING, START)
    assert len(await list_targets(file, "--since", "30m")) == 5
    assert len(await list_targets(file, "--since", "2h")) == 65


async def test_new_events_are_filtered_too(file: Path, node: FakeNodeHandle) -> None:
    async with follow_process("events", "-f", "worker", "--config", file) as process:
        assert " #5 worker " in await read_line(process)
        for target in ("etcd", "worker"):
            node.events.emit(target, EventType.READY, START)
        assert " #7 worker " in await read_line(process)


@pytest.mark.usefixtures("beijing_time")
async def test_events_have_local_time(node: FakeNodeHandle) -> None:
    event = node.events.emit("etcd", EventType.READY, START).to_dict()
    assert format_event({**event, "at": 0.0}).startswith("1970-01-01 08:00:00.000 ")
