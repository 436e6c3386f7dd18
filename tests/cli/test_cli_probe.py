"""`yrnode probe` as a container runs it every few seconds: fast, also without a cluster file, and with one line."""

from __future__ import annotations

import asyncio
import contextlib
import http.server
import io
import json
import socket
import socketserver
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.api.fake_node_handle import FakeNodeHandle, snapshot, view
from tests.cli.command_line import KILLED, run_command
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
        server = ApiServer(FakeNodeHandle(tmp_path), "127.0.0.1", 0, tmp_path / "run" / "yrnode.sock")
        await server.start()
        try:
            return await asyncio.to_thread(run_probe, "live", "-o", "json")
        finally:
            await server.close()

    code, line = asyncio.run(probe_with_daemon())
    assert (code, json.loads(line)) == (0, {"live": True, "reasons": []})


class FakeDaemon(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    """Answers each path with a status and JSON, or does not answer until it ends."""

    daemon_threads = True

    def __init__(self, path: Path, answers: dict[str, tuple[int, object] | None]) -> None:
        self.answers, self.over = answers, threading.Event()
        super().__init__(str(path), _Answer)

    def get_request(self) -> tuple[socket.socket, tuple[str, int]]:
        # The handler needs an address.
        return super().get_request()[0], ("local", 0)


class _Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        found = self.server.answers[self.path]  # type: ignore[attr-defined]
        if found is None:
            self.server.over.wait(30)  # type: ignore[attr-defined]
            return
        body = json.dumps(found[1]).encode()
        self.send_response(found[0])
        self.send_header("Yrnode-Node", "lab/n0")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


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
def test_an_overloaded_daemon_is_alive(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    livez: tuple[int, object] | None,
    status: tuple[int, object] | None,
    code: int,
) -> None:
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_FILE", str(tmp_path / "none.yaml"))
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_RUN_DIR", tmp_path)
    monkeypatch.setattr("yrnode.cli.probe._TIMEOUT_S", 0.5)
    with FakeDaemon(tmp_path / "yrnode.sock", {"/livez": livez, "/status": status}) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            found = run_probe("live")
        finally:
            server.over.set()
            server.shutdown()
            thread.join()
    assert (found[0], found[1].startswith("not live: ")) == (code, bool(code)), found


def test_a_daemon_that_hangs_does_not_delay_the_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_FILE", str(tmp_path / "none.yaml"))
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_RUN_DIR", tmp_path)
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "yrnode.sock"))
        silent.listen()
        code, line = run_probe("live")
        assert (code, "not answer in time" in line) == (1, True)
