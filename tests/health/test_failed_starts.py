"""A real node gets past damaged compiled files, and names what has changed since a group or component has served."""

import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import RunningNode, yrnode
from tests.support.vllm_package import install_fake_vllm

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

START = """case "$*" in serve*--port*)
  echo "$VLLM_CACHE_ROOT" >> {directory}/roots
  if [ -e "$VLLM_CACHE_ROOT/damaged" ] || [ -e {directory}/broken ]; then
    echo "SyntaxError: invalid syntax"; exit 1
  fi
esac
"""


def test_damaged_files_and_then_a_changed_host(tmp_path: Path) -> None:
    program = install_fake_vllm(tmp_path, "0.32.0")
    program.write_text(program.read_text().replace("FAKE", START.format(directory=tmp_path) + "FAKE", 1))
    file = node_file(ranks=1).changed({"bin.vllm": program, "restarts.group_max_delay": "1s"})
    with yrnode(file, ready=True) as node:

        def list_roots() -> list[str]:
            return (tmp_path / "roots").read_text().split()

        def find_advice() -> str:
            texts = (incident["advice"]["text"] for incident in node.status().get("incidents", ()))
            return next((text for text in texts if "compiled files failed" in text), "")

        (shared,) = list_roots()
        Path(shared, "damaged").touch()
        os.kill(node.component("rank/serve/0")["pid"], signal.SIGKILL)
        node.wait("the kept directory", lambda: list(Path(shared).parent.glob("*/kept")))
        *earlier, own = list_roots()
        assert earlier == [shared] * 3
        assert Path(shared, "damaged").exists()
        assert "empty directory" in str(node.find_events("group-restarting")[-1])
        assert "pending" not in node.cli("status").stdout

        node.stop()
        (tmp_path / "broken").touch()
        (tmp_path / "lib/python3.11/site-packages/numpy-9.0.dist-info").mkdir()
        program.touch()
        node.start()
        advice = node.wait("the advice", find_advice, 120)
        assert f"before; changed since: numpy none -> 9.0, {program};" in advice
        (tmp_path / "broken").unlink()
        node.wait_ready()
        assert [root == own for root in list_roots()[4:8]] == [True, True, False, True]


def install_wrapper(directory: Path, name: str, flags: str = "") -> Path:
    real = shutil.which(name) or Path(sys.executable).with_name(name)
    program = directory / name
    program.write_text(f'#!/bin/sh\n[ "$1" = --version ] || set -- "$@" {flags}\nexec {real} "$@"\n')
    program.chmod(0o755)
    return program


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("programs")


@pytest.fixture(scope="module")
def node(programs: Path) -> Iterator[RunningNode]:
    wrappers = {f"bin.{name}": install_wrapper(programs, name) for name in ("etcd", "dscli")}
    with yrnode(node_file(ranks=1, cache=True).changed(wrappers), ready=True) as node:
        yield node


@pytest.mark.parametrize(("component", "name"), [("worker", "dscli"), ("etcd", "etcd")])
def test_a_replaced_program_rejects_settings_that_have_served(node, programs, component, name) -> None:
    def find_advice() -> str:
        status = node.status()
        found = (each["advice"] for key in ("incidents", "problems") for each in status.get(key, ()))
        return next((advice["text"] for advice in found if advice["kind"] == "configuration"), "")

    program = install_wrapper(programs, name, "--removed_flag 1")
    # A daemon that adopts the process must not take the new program for the one that has served.
    node.kill()
    node.start()
    node.wait_ready()
    os.kill(node.component(component)["pid"], signal.SIGKILL)
    advice = node.wait("the advice", find_advice)
    assert advice.startswith(f"action needed: restore the previous state of n0 and restart {component}")
    assert advice.endswith(f"has served on n0 before; changed since: {program}")

    install_wrapper(programs, name)
    assert node.cli("restart", component, "--yes").returncode == 0
    node.wait_ready()
