"""`yrnode demo` with real processes."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.support.commands import call_yrnode
from tests.support.false_alarms import HEALTHY_S, assert_no_problem
from tests.support.node import BIN
from tests.support.waiting import scale, wait_until
from yrnode.cli import demo as demo_command
from yrnode.cli.client import DaemonClient
from yrnode.config.load import load_cluster
from yrnode.demo.stack import DemoStack, format_installation
from yrnode.process import process_table


@pytest.fixture(autouse=True)
def own_temporary_directory(monkeypatch):
    """Other test files run demos at the same time. `tmp_path` is too long for the sockets."""
    with tempfile.TemporaryDirectory() as directory:
        monkeypatch.setenv("TMPDIR", directory)
        yield


def list_demo_directories() -> set[Path]:
    return set(Path(os.environ["TMPDIR"]).glob("yrnode-demo-*"))


def list_components(state_dir: str) -> list[process_table.ProcessInfo]:
    """List the running processes that belong to a state directory."""
    return [p for p in process_table.list_processes() if process_table.read_marks(p.pid)[1] == state_dir]


def run_once(*args: str) -> dict[str, Any]:
    """Run `yrnode demo --once` and return its report."""
    argv = [str(BIN / "yrnode"), "demo", "--once", *args, "-o", "json"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done
    found: dict[str, Any] = json.loads(done.stdout)
    return found


@pytest.mark.long
@pytest.mark.timeout(300 + HEALTHY_S)
def test_the_healthy_demo_shows_no_problem() -> None:
    stack = DemoStack(has_relay=True)
    try:
        demo_command._wait_until_ready(stack, stack.start() + scale(120))
        clients = map(DaemonClient, demo_command._locate_daemons(stack))
        assert_no_problem([partial(client.get_json, "/status") for client in clients], HEALTHY_S or 50)
    finally:
        stack.stop()
        stack.remove()


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.heavy
def test_demos_of_one_and_two_nodes_at_the_same_time_verify_their_stacks_and_remove_them() -> None:
    first = ("etcd", "coordinator", "worker", "rank/serve/0")
    components = {
        (): {*first, "rank/serve/1"},
        ("--nodes", "2"): {*(f"n0 {name}" for name in first), "n1 worker", "n1 rank/serve/1"},
    }
    with ThreadPoolExecutor() as pool:
        demos = {args: pool.submit(run_once, *args) for args in components}
    for args, demo in demos.items():
        result = demo.result()
        assert result["ready"] is True
        assert result["start_duration_s"] > 0
        assert set(result["components"]) == components[args]
        assert all(c["state"] == "ready" and c["start_duration_s"] > 0 for c in result["components"].values())
        assert result["verify"]["completion"] is True
        assert result["verify"]["external_cache_hits"] > 0
        assert result["left_over"] == []
    assert list_demo_directories() == set()


@pytest.mark.parametrize(
    ("args", "message"),
    [(("--nodes", "0"), "from 1 to 16"), (("--nodes", "17"), "from 1 to 16"), (("--nodes", "x"), "invalid int")],
)
def test_a_wrong_number_of_nodes_is_rejected(args: tuple[str, ...], message: str) -> None:
    done = call_yrnode("demo", *args)
    assert done.returncode == 2
    assert message in done.stderr
    assert list_demo_directories() == set()


@pytest.mark.long
def test_the_demo_runs_until_ctrl_c() -> None:
    ours, theirs = pty.openpty()
    child = subprocess.Popen([str(BIN / "yrnode"), "demo"], stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    os.set_blocking(ours, False)
    text, deadline = "", time.monotonic() + scale(90)
    config = None
    try:
        while time.monotonic() < deadline and child.poll() is None and "cluster demo: SERVING" not in text:
            try:
                text += os.read(ours, 65536).decode()
            except BlockingIOError:
                time.sleep(0.05)
        assert "cluster demo: SERVING" in text, text[-2000:]
        config = re.search(r"yrnode status --config (\S+)", text)[1]
        pasted = ["/bin/sh", "-c", re.search(r"terminal: (.*cluster.yaml)", text)[1]]
        beside = subprocess.run(pasted, cwd="/", env={"PATH": "/bin"}, capture_output=True, check=False)
        with build_opener(ProxyHandler({})).open(re.search(r"http://[\d.:]+/", text)[0], timeout=scale(30)) as page:
            assert page.status == 200
        assert beside.returncode == 0
        state = str(Path(config).parent / "state")
        child.send_signal(signal.SIGINT)
        while child.poll() is None and time.monotonic() < deadline:
            try:
                os.read(ours, 65536)
            except (BlockingIOError, OSError):
                time.sleep(0.05)
        assert child.wait(scale(60)) == 0
    finally:
        if child.poll() is None:
            child.send_signal(signal.SIGTERM)
            child.wait(scale(60))
        os.close(ours)
    assert list_components(state) == []
    assert list_demo_directories() == set()


@pytest.mark.long
def test_the_demo_ends_with_all_processes_if_its_daemon_dies() -> None:
    child = subprocess.Popen([str(BIN / "yrnode"), "demo"], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    daemon = wait_until(lambda: next((p for p in process_table.list_processes() if p.ppid == child.pid), None))
    (directory,) = list_demo_directories()
    state = str(directory / "state")
    wait_until(lambda: list_components(state))
    os.kill(daemon.pid, signal.SIGKILL)
    assert child.wait(scale(60)) == 1
    assert [p for p in list_components(state) if p.state not in "ZX"] == []
    assert list_demo_directories() == set()


@pytest.mark.parametrize("options", [{}, {"nodes": 2}, {"has_relay": True}])
def test_the_cache_is_left_out_if_only_another_environment_has_dscli(monkeypatch, tmp_path, options) -> None:
    (tmp_path / "dscli").touch(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr("yrnode.demo.stack.SDK_DISTRIBUTION", "not-installed")
    stack = DemoStack(**options)
    try:
        assert not load_cluster(stack.config).datasystem.enabled
        assert "dscli is missing" in stack.notes[0]
    finally:
        stack.remove()


def test_the_advice_lets_pip_choose_among_the_supported_releases(monkeypatch) -> None:
    monkeypatch.setattr("importlib.metadata.requires", lambda _: ["absent==0.8.1", "absent==0.10.1", "other==1"])
    assert format_installation("absent", "python") == "python -m pip install 'absent<=0.10.1'"


def test_flags_without_a_model_are_rejected() -> None:
    done = call_yrnode("demo", "--", "--max-model-len", "512")
    assert done.returncode == 2
    assert "--model" in done.stderr
