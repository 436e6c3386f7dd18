"""The real sample proxy in front of fake ranks. Since 0.35, its requests are handled by further processes."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.ascend import PROXY, find_installation
from tests.support.ascend_releases import RELEASES
from tests.support.rank_client import ask
from tests.support.routed_node import running, split
from yrnode.process.process_table import list_processes

pytestmark = pytest.mark.ascend


def list_session(pid):
    return [process for process in list_processes() if process.session_id == pid and process.state != "Z"]


def wait_for_answer(node):
    node.wait_ready()
    node.wait_members(p="in", d="in")
    assert ask(node.router, 20)["usage"]["completion_tokens"] == 4


def test_no_process_outlives_a_killed_or_stopped_proxy():
    lab = find_installation(RELEASES[-1])
    file = split(script=lab / PROXY).changed({"bin.python": lab / "bin/python"})
    with running(file) as node:
        wait_for_answer(node)
        first = node.pids()["router"]
        assert not Path(f"/tmp/vllm_lb_proxy_manager_{node.router.rpartition(':')[2]}.json").exists()
        os.kill(first, signal.SIGKILL)
        node.wait("another router", lambda: node.pids().get("router") not in (None, first))
        assert not list_session(first)
        wait_for_answer(node)

        second = node.pids()["router"]
        assert node.cli("stop", "router", "--yes").returncode == 0
        node.wait("the stop", lambda: node.component("router")["state"] == "stopped")
        assert not list_session(second)
        assert "Application shutdown complete" in node.cli("logs", "router").stdout
