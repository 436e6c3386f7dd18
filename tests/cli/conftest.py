"""A cluster file, a fake node and its API server, for commands that talk to a daemon."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from tests.api.fake_node_handle import FakeNodeHandle, run_api
from tests.support.etcd import free_port
from yrnode.api.server import ApiServer
from yrnode.cli.main import main


@pytest.fixture
def run_main(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Runs a command that needs no daemon. Returns exit code, stdout and stderr."""

    def run(*args: object) -> tuple[int, str, str]:
        code = main([str(arg) for arg in args])
        output = capsys.readouterr()
        return code, output.out, output.err

    return run


@pytest.fixture
def beijing_time() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CST-8")
        time.tzset()
        yield
    time.tzset()


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def file(tmp_path: Path, port: int) -> Path:
    path = tmp_path / "cluster.yaml"
    path.write_text(
        "cluster: lab\n"
        "nodes: {n0: {address: 127.0.0.1}}\n"
        "groups: {serve: {ranks: {n0: 1}, port: 7000, model: m}}\n"
        f'api: {{listen: "127.0.0.1:{port}"}}\n'
        "state_dir: ./state\nrun_dir: ./run\nlog_dir: ./log\n"
    )
    return path


@pytest.fixture
def node(tmp_path: Path) -> FakeNodeHandle:
    for name in ("state", "log"):
        (tmp_path / name).mkdir(exist_ok=True)
    node = FakeNodeHandle(tmp_path / "state")
    node.logs["etcd"] = [tmp_path / "log" / "etcd.log.1", tmp_path / "log" / "etcd.log"]
    return node


@pytest.fixture
async def api(node: FakeNodeHandle, port: int, tmp_path: Path) -> AsyncIterator[ApiServer]:
    async with run_api(node, tmp_path / "run" / "yrnode.sock", port) as server:
        yield server
