"""`yrnode probe` as a container runs it every few seconds: fast, also without a cluster file, and with one line."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from aiohttp import web

from tests.api.fake_node_handle import FakeNodeHandle, run_api, snapshot, view
from tests.cli.command_line import KILLED, run_command
from tests.support.waiting import scale
from yrnode.api.server import ApiServer
from yrnode.cli.main import main
from yrnode.model.lifecycle import ComponentState, Tier

NOT_RUNNING = "not live: yrnode does not run on "


async def probe(*words: object) -> tuple[int, str]:
    """Exit code and output."""
    argv = [sys.executable, "-m", "yrnode.cli.main", "probe", *map(str, words)]
    done = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stdout + done.stderr


async def test_it_imports_no_large_modules(file: Path, api: ApiServer) -> None:
    assert await probe("live", "--config", file) == (0, "live\n")
    code = "import sys; from yrnode.cli.main import main; main(sys.argv[1:]); "
    code += "print([m for m in ('pydantic', 'ruamel', 'aiohttp', 'asyncio', 'psutil') if m in sys.modules])"
    argv = [sys.executable, "-c", code, "probe", "ready", "--config", str(file)]
    done = await asyncio.to_thread(subprocess.run, argv, capture_output=True, text=True, timeout=30, check=False)
    assert done.stdout == "ready\n[]\n"


async def test_a_file_that_must_be_parsed_completely(file: Path, api: ApiServer) -> None:
    file.write_text(file.read_text().replace("run_dir: ./run", 'run_dir: "./run"'))
    assert await probe("ready", "--config", file) == (0, "ready\n")


async def test_tcp_is_used_if_the_socket_was_removed(file: Path, api: ApiServer, tmp_path: Path) -> None:
    (tmp_path / "run" / "yrnode.sock").rename(tmp_path / "run" / "away")
    assert (await run_command("probe", "live", "--config", file))[0] == 0


async def test_each_failure_is_1_with_one_line(file: Path, node: FakeNodeHandle, api: ApiServer) -> None:
    both = [view(name, Tier.CACHE, ComponentState.FAILED, cause=KILLED) for name in ("worker", "etcd")]
    node.state = snapshot(*both)
    for what in ("live", "ready"):
        code, output = await probe(what, "--config", file)
        assert (code, output.count("\n")) == (1, 1)
        assert output.startswith(f"not {what}: ")
        assert "worker" in output
    await api.close()
    code, output = await probe("live", "--config", file)
    assert (code, output.count("\n")) == (1, 1)
    assert output.startswith(NOT_RUNNING)


def run_probe(*words: str) -> tuple[int, str]:
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        return main(["probe", *words]), out.getvalue()


def test_without_any_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in an image without a cluster file, with and without a daemon."""
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_FILE", str(tmp_path / "none.yaml"))
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_RUN_DIR", tmp_path / "run")
    monkeypatch.delenv("YRNODE_CONFIG", raising=False)
    monkeypatch.delenv("YRNODE_NODE", raising=False)
    code, line = run_probe("live")
    assert code == 1
    assert line.startswith(NOT_RUNNING)

    async def probe_with_daemon() -> tuple[int, str]:
        async with run_api(FakeNodeHandle(tmp_path), tmp_path / "run" / "yrnode.sock"):
            return await asyncio.to_thread(run_probe, "live", "-o", "json")

    code, line = asyncio.run(probe_with_daemon())
    assert (code, json.loads(line)) == (0, {"live": True, "reasons": []})


BUSY = (429, {"error": "too many requests at once; try again"})
CROWDED = (503, {"error": "128 connections are open already"})
ALIVE, HUNG = (200, {"alive": True}), (503, {"alive": False})
GOOD = (200, {"components": {"worker": {"state": "ready", "reason": ""}}})
FAILED = (200, {"components": {"worker": {"state": "failed", "reason": "exited"}}})


@pytest.mark.parametrize(
    ("livez", "status", "code"),
    [
        (ALIVE, GOOD, 0),
        (ALIVE, FAILED, 1),
        (HUNG, GOOD, 1),
        (BUSY, BUSY, 0),
        (CROWDED, CROWDED, 0),
        (CROWDED, GOOD, 0),
        (BUSY, FAILED, 1),
        (ALIVE, BUSY, 0),
        (ALIVE, (500, {"error": "internal error"}), 0),
        (ALIVE, None, 0),
        (None, GOOD, 1),
    ],
)
async def test_an_overloaded_daemon_is_alive(serve, tmp_path, monkeypatch, livez, status, code) -> None:
    """For None, the daemon does not answer."""

    async def answer(request: web.Request) -> web.Response:
        given = {"/livez": livez, "/status": status}[request.path]
        if given is None:
            await asyncio.Event().wait()
        http_status, body = given
        return web.json_response(body, status=http_status, headers={"Yrnode-Node": "lab/n0"})

    monkeypatch.setattr("yrnode.config.paths.DEFAULT_FILE", str(tmp_path / "none.yaml"))
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_RUN_DIR", tmp_path)
    monkeypatch.setattr("yrnode.cli.probe._TIMEOUT_S", scale(2))
    await serve(web.get("/{path}", answer), path=tmp_path / "yrnode.sock")
    found = await asyncio.to_thread(run_probe, "live")
    assert (found[0], found[1].startswith("not live: ")) == (code, bool(code)), found


def test_a_daemon_that_hangs_does_not_delay_the_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_FILE", str(tmp_path / "none.yaml"))
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_RUN_DIR", tmp_path)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "yrnode.sock"))
        silent.listen()
        code, line = run_probe("live")
        assert (code, "not respond in time" in line) == (1, True)
