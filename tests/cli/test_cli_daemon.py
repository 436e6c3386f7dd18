"""Commands that talk to a daemon, as a user runs them."""

from __future__ import annotations

import asyncio
import io
import json
import os
import pty
import signal
import socket
from pathlib import Path

import pytest

from tests.api.fake_node_handle import START, FakeNodeHandle, run_api, snapshot, view
from tests.cli.command_line import KILLED, follow_process, read_line, run_command, run_process, start_process
from tests.support.waiting import scale, until
from yrnode.api.server import ApiServer
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.process.lock import lock_node
from yrnode.telemetry.event_file import EVENTS_FILE

pytestmark = pytest.mark.usefixtures("forked_programs")


def remove_socket(tmp_path: Path) -> None:
    (tmp_path / "run" / "yrnode.sock").rename(tmp_path / "run" / "removed")


async def test_status_of_a_ready_node(file: Path, api: ApiServer) -> None:
    code, out, err = await run_process("status", "--config", file)
    assert (code, err) == (0, "")
    lines = out.splitlines()
    assert lines[0] == "cluster lab: SERVING"
    assert next(line for line in lines if line.startswith("etcd ")).split()[1] == "ready"
    assert any(line.split()[:3] == ["serve", "ready", "1"] for line in lines)
    assert "\x1b" not in out


async def test_status_fails_while_a_component_is_not_ready(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=KILLED))
    code, out, _ = await run_command("status", "--config", file)
    assert code == 1
    assert "killed by SIGKILL" in next(line for line in out.splitlines() if line.startswith("worker "))
    assert "\x1b" not in out


async def test_status_as_json(file: Path, api: ApiServer) -> None:
    code, out, _ = await run_command("status", "-o", "json", "--config", file)
    assert code == 0
    assert json.loads(out)["components"]["worker"]["state"] == "ready"


async def test_status_uses_tcp_without_the_socket(file: Path, api: ApiServer, tmp_path: Path) -> None:
    remove_socket(tmp_path)
    code, out, _ = await run_command("status", "--config", file)
    assert (code, out[:20]) == (0, "cluster lab: SERVING")


async def test_the_daemon_of_another_cluster_is_not_accepted(file: Path, api: ApiServer, tmp_path: Path) -> None:
    remove_socket(tmp_path)
    file.write_text(file.read_text().replace("cluster: lab", "cluster: other"))
    code, out, err = await run_command("status", "--config", file)
    assert (code, out) == (1, "")
    assert "lab/n0" in err


async def test_a_file_with_errors_still_locates_the_daemon(file: Path, api: ApiServer) -> None:
    file.write_text(file.read_text() + "surprise: 1\n")
    code, out, err = await run_command("status", "--config", file)
    assert code == 0
    assert out.startswith("cluster lab: SERVING")
    assert "surprise" in err
    code, _, err = await run_command("check", "--config", file)
    assert code == 2
    assert "surprise" in err


async def test_without_a_daemon_one_line_says_how_to_start_it(file: Path) -> None:
    for command in (("status",), ("events",), ("stop", "all", "--yes")):
        code, out, err = await run_command(*command, "--config", file)
        assert (code, out) == (1, "")
        assert len(err.splitlines()) == 1
        assert f"yrnode run --config {file}" in err


async def test_a_daemon_without_its_socket_is_reported_as_running(file: Path, tmp_path: Path) -> None:
    with lock_node(tmp_path / "state"):
        for command in (("status",), ("stop", "all", "--yes")):
            code, out, err = await run_command(*command, "--config", file)
            assert (code, out) == (1, "")
            assert f"runs on n0 (pid {os.getpid()})" in err
    assert "does not run" in (await run_command("status", "--config", file))[2]


async def test_a_daemon_that_hangs(file: Path, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    with socket.socket(socket.AF_UNIX) as s:
        s.bind(str(tmp_path / "run" / "yrnode.sock"))
        s.listen()
        code, out, _ = await run_command("probe", "live", "--config", file)
        assert (code, "not respond in time" in out) == (1, True)


async def test_status_watch_continues_until_ctrl_c(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    async with follow_process("status", "--watch", "-o", "json", "--config", file) as process:
        assert json.loads(await read_line(process))["ready"] is True
        node.state = snapshot(view("worker", Tier.CACHE, ComponentState.FAILED))
        while json.loads(await read_line(process))["ready"]:
            pass
        await api.close()
        while "error" not in json.loads(await read_line(process)):
            pass
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), scale(30)) == 0
        assert process.stderr is not None
        assert await process.stderr.read() == b""


async def test_status_watch_in_a_pipe_prints_only_changes(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    async with follow_process("status", "-w", "--config", file) as process:
        first = [(await read_line(process)).split(" ", 2)[2] for _ in range(7)]
        names = ["cluster lab", "n0", "etcd", "worker", "rank/serve/0", "router", "group serve"]
        assert [line.partition(": ")[0] for line in first] == names
        node.state = snapshot(view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=KILLED))
        assert (await read_line(process)).endswith(" n0: NOT READY")
        assert " worker: backoff: " in await read_line(process)
        await api.close()
        assert " yrnode: no response: " in await read_line(process)


async def test_events_as_text_and_json(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    for _ in range(60):
        node.events.emit("worker", EventType.STOPPING, KILLED, instance="w1", generation=2)
    code, out, _ = await run_command("events", "--config", file)
    assert code == 0
    lines = out.splitlines()
    assert len(lines) == 50
    assert " #60 worker stopping (generation 2): " in lines[-1]
    assert "\x1b" not in out
    _, out, _ = await run_command("events", "-n", "2", "-o", "json", "--config", file)
    assert [json.loads(line)["seq"] for line in out.splitlines()] == [59, 60]
    _, out, _ = await run_command("events", "--after", "57", "-o", "json", "--config", file)
    assert [json.loads(line)["seq"] for line in out.splitlines()] == [58, 59, 60]
    for future in ("60", "61", "999"):
        assert await run_command("events", "--after", future, "-o", "json", "--config", file) == (0, "", "")


async def test_events_follow_a_restarted_daemon(
    file: Path, node: FakeNodeHandle, api: ApiServer, port: int, tmp_path: Path
) -> None:
    node.events.emit("etcd", EventType.STARTING, START)
    async with follow_process("events", "-f", "-o", "json", "--config", file) as process:
        assert json.loads(await read_line(process))["type"] == "starting"
        node.events.emit("etcd", EventType.READY, START)
        assert json.loads(await read_line(process))["type"] == "ready"
        await api.close()
        node.events.emit("etcd", EventType.UNHEALTHY, START)
        async with run_api(node, tmp_path / "run" / "yrnode.sock", port):
            assert json.loads(await read_line(process))["type"] == "unhealthy"


async def test_events_are_read_from_the_file_without_a_daemon(file: Path, node: FakeNodeHandle) -> None:
    node.events.emit("etcd", EventType.STOPPED, START)
    node.events.flush()
    assert (file.parent / "state" / EVENTS_FILE).exists()
    code, out, err = await run_command("events", "--config", file)
    assert code == 0
    assert "#1 etcd stopped" in out
    assert "does not run" in err


async def test_logs_across_rotations(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    old, new = node.logs["etcd"]
    old.write_text("".join(f"old {i}\n" for i in range(20_000)))
    new.write_text("new 0\nnew 1\n")
    code, out, _ = await run_command("logs", "etcd", "-n", "4", "--config", file)
    assert (code, out.splitlines()) == (0, ["old 19998", "old 19999", "new 0", "new 1"])
    _, out, _ = await run_command("logs", "etcd", "-n", "15000", "--config", file)
    assert out.splitlines()[0] == "old 5002"
    assert len(out.splitlines()) == 15_000
    await api.close()
    code, out, _ = await run_command("logs", "etcd", "-n", "3", "--config", file)
    assert (code, out.splitlines()) == (0, ["old 19999", "new 0", "new 1"])


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


async def test_logs_send_no_escape_sequence_to_a_terminal(
    file: Path, node: FakeNodeHandle, api: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = "\x1b[1;36m(EngineCore)\x1b[0;0m\ta \x1b]0;title\x07 \x1b[2J\x9b1Jb"
    node.logs["etcd"][1].write_text(f"{raw}\n")
    _, out, _ = await run_command("logs", "etcd", "-n", "1", "--config", file)
    assert out == f"{raw}\n"
    monkeypatch.setattr(io, "StringIO", Terminal)
    _, out, _ = await run_command("logs", "etcd", "-n", "1", "--config", file)
    assert out == "(EngineCore)    a \\x1b]0;title\\x07 \\x1b[2J\\x9b1Jb\n"


async def test_logs_follow_a_truncated_and_a_replaced_file(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    _, path = node.logs["etcd"]
    path.write_text("one\ntwo\n")
    async with follow_process("logs", "-f", "etcd", "-n", "1", "--config", file) as process:
        assert await read_line(process) == "two"
        with path.open("a") as f:
            f.write("three\nfo")
        assert await read_line(process) == "three"
        with path.open("a") as f:
            f.write("ur\n")
        assert await read_line(process) == "four"
        path.write_text("five\n")
        assert await read_line(process) == "five"
        path.rename(path.with_name("etcd.log.1"))
        path.write_text("six\n")
        assert await read_line(process) == "six"


async def test_logs_of_an_unknown_component_and_without_output(
    file: Path, node: FakeNodeHandle, api: ApiServer
) -> None:
    code, out, err = await run_command("logs", "etc", "--config", file)
    assert (code, out) == (2, "")
    assert "etcd, worker" in err
    code, _, err = await run_command("logs", "etcd", "--config", file)
    assert code == 1
    assert "no output" in err


async def test_a_request_shows_its_impact_and_needs_a_confirmation(
    file: Path, node: FakeNodeHandle, api: ApiServer
) -> None:
    code, out, err = await run_process("restart", "worker", "--config", file)
    assert code == 2
    affected, _, untouched = out.partition("; does not affect ")
    assert affected.endswith("restarts worker, rank/serve/0")
    assert untouched == "etcd, router\n  time until ready: not known, no start has been measured\n"
    assert "--yes" in err
    assert node.asked == []
    code, out, _ = await run_command("restart", "worker", "--yes", "--reason", "new disk", "--config", file)
    assert code == 0
    assert "accepted" in out
    assert [(verb, target, reason) for verb, target, _, reason in node.asked] == [("restart", "worker", "new disk")]


async def test_a_request_as_json_and_dry_run(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    code, out, _ = await run_command("stop", "worker", "--dry-run", "-o", "json", "--config", file)
    assert (code, json.loads(out)["accepted"], node.asked) == (0, False, [])
    code, out, _ = await run_command("stop", "worker", "--yes", "-o", "json", "--config", file)
    assert (code, json.loads(out)["accepted"], len(node.asked)) == (0, True, 1)
    code, out, _ = await run_command("stop", "idle", "--config", file)
    assert (code, out, len(node.asked)) == (0, "stop idle: nothing to do\n", 1)
    code, _, err = await run_command("stop", "unknown", "--yes", "--config", file)
    assert (code, len(node.asked)) == (2, 1)
    assert '"unknown"' in err


@pytest.mark.parametrize("verb", ["start", "stop", "restart", "pause", "resume"])
async def test_no_request_is_sent_without_a_confirmation(
    file: Path, node: FakeNodeHandle, api: ApiServer, verb: str
) -> None:
    code, out, err = await run_command(verb, "worker", "--config", file)
    assert (code, node.asked) == (2, [])
    assert out.startswith(f"{verb} worker: ")
    assert "--yes" in err
    assert (await run_command(verb, "worker", "--yes", "--config", file))[0] == 0
    assert [request[:2] for request in node.asked] == [(verb, "worker")]


@pytest.mark.parametrize(("answer", "code", "requests"), [("y", 0, 1), ("n", 1, 0), ("", 1, 0)])
async def test_a_confirmation_on_a_terminal(
    file: Path, node: FakeNodeHandle, api: ApiServer, answer: str, code: int, requests: int
) -> None:
    ours, theirs = pty.openpty()
    try:
        process = await start_process("start", "worker", "--config", file, stdin=theirs)
        os.close(theirs)
        assert (await read_line(process)).startswith("start worker: starts worker, rank/serve/0")
        os.write(ours, f"{answer}\n".encode())
        _, err = await asyncio.wait_for(process.communicate(), scale(30))
        assert (process.returncode, len(node.asked)) == (code, requests)
        assert b"[y/N]" in err
    finally:
        os.close(ours)


async def test_probe(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    assert (await run_command("probe", "live", "--config", file))[:2] == (0, "live\n")
    assert (await run_command("probe", "ready", "--config", file))[:2] == (0, "ready\n")
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=KILLED))
    assert (await run_command("probe", "live", "--config", file))[0] == 0, "a node that recovers is live"
    code, out, _ = await run_command("probe", "ready", "-o", "json", "--config", file)
    assert (code, json.loads(out)["ready"]) == (1, False)
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.FAILED, cause=KILLED))
    code, out, _ = await run_command("probe", "live", "--config", file)
    assert code == 1
    assert out.startswith("not live: worker failed: ")
    node.state, node.beating = snapshot(), False
    assert (await run_command("probe", "live", "--config", file))[0] == 1
    await api.close()
    assert (await run_command("probe", "live", "--config", file))[0] == 1


async def test_a_closed_pipe_leaves_no_traceback(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    for _ in range(1500):
        node.events.emit("worker", EventType.STOPPING, Cause(Reason.EXITED, "x" * 200))
    read, write = os.pipe()
    process = await start_process("events", "--after", "0", "--config", file, stdout=write)
    os.close(write)
    await asyncio.to_thread(os.read, read, 10)
    os.close(read)
    _, err = await asyncio.wait_for(process.communicate(), scale(30))
    assert (process.returncode, err) == (1, b"")


@pytest.mark.parametrize(
    "command", [("logs", "-f", "etcd"), ("events", "-f"), ("status", "--watch")], ids=lambda command: command[0]
)
async def test_a_following_command_ends_with_its_reader_without_new_output(
    file: Path, node: FakeNodeHandle, api: ApiServer, command: tuple[str, ...]
) -> None:
    node.logs["etcd"][1].write_text("one\n")
    node.events.emit("etcd", EventType.STARTING, START)
    read, write = os.pipe()
    process = await start_process(*command, "--config", file, stdout=write)
    os.close(write)
    assert await asyncio.to_thread(os.read, read, 1000)
    os.close(read)
    _, err = await asyncio.wait_for(process.communicate(), scale(30))
    assert (process.returncode, err) == (1, b"")


async def test_events_follow_after_a_future_number(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    node.events.emit("etcd", EventType.CLEANING, START)
    async with follow_process("events", "-f", "--after", "2", "-o", "json", "--config", file) as process:
        await until(lambda: node.events._subscribers)
        for event in (EventType.STARTING, EventType.READY):
            node.events.emit("etcd", event, START)
        assert json.loads(await read_line(process))["type"] == "ready"


async def test_no_proxy_is_used(file: Path, api: ApiServer, tmp_path: Path) -> None:
    remove_socket(tmp_path)
    env = {**os.environ, "http_proxy": "http://127.0.0.1:9", "all_proxy": "http://127.0.0.1:9"}
    assert (await run_process("status", "--config", file, env=env))[0] == 0
