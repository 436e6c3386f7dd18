"""Relays, ranks and daemons of the last release work beside those of this one."""

import json
import os
import shutil
import signal

import pytest

from tests.support.access_log import read_access_log
from tests.support.pages import ROOT
from tests.support.relay import open_client, read_stream
from tests.support.releases import LAST_RELEASE, build_release
from tests.support.revisions import read_command_line, run_command
from tests.support.routed_node import VLLM_ROUTER, two_replicas
from tests.support.steady_client import SteadyClient
from tests.support.usage import StoppedRelay
from tests.upgrade.upgraded_node import start_old_cluster
from yrnode.fake_vllm.completions import CRASH_MARK

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.usefixtures("quick_commands")]
REQUEST = {"model": "demo", "prompt": "a tale", "max_tokens": 100, "ignore_eos": True}


async def assert_streams_continue_and_a_poison_request_is_refused(node, entrance):
    node.wait_ready()
    node.wait_members(blue="in", green="in")
    pids = node.pids()

    def kill_ranks(events):
        if events == 10:
            os.kill(pids["rank/blue/0"], signal.SIGKILL)
            os.kill(pids["rank/green/0"], signal.SIGKILL)

    async with open_client() as http:
        whole = await read_stream(http, node.router, REQUEST, headers={"X-Request-Id": "whole"})
        assert whole.usage[1] == REQUEST["max_tokens"]
        assert await read_stream(http, node.router, REQUEST, kill_ranks) == whole
        node.wait_members(blue="in", green="in")
        poison = await read_stream(http, node.router, {**REQUEST, "prompt": CRASH_MARK})
        assert poison.error["code"] == "deadly_request"
    node.wait("the problem", lambda: "refuses request" in node.cli("status").stdout)
    assert 'yrnode_relay_requests_total{node="n0",outcome="resumed"} 1.0' in node.get("/metrics")[1]
    node.wait("the line in the access log", lambda: node.cli("requests", "whole").returncode == 0)
    [request] = json.loads(node.cli("requests", "whole", "-o", "json").stdout)["latest"]
    assert (request["outcome"], request["completion_tokens"]) == ("completed", REQUEST["max_tokens"])
    assert node.pids()[entrance] == pids[entrance]


def assert_each_request_counts_once(node):
    logged = sum(entry["completion_tokens"] or 0 for entry in read_access_log(node.dir / "n0/log/requests"))
    report = json.loads(node.cli("requests", "--usage", "--since", "1d", "-o", "json").stdout)
    assert sum(key["completion_tokens"] for key in report["keys"]) == logged >= 2 * REQUEST["max_tokens"]
    node.wait("the stored usage", lambda: StoppedRelay(node.home).sum_stored() == logged)


@pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set")
async def test_the_old_relay_under_the_new_daemon():
    """An old rank begins the stream, and a new one continues it."""
    with start_old_cluster(two_replicas(kind="vllm-router", relay=True)) as cluster:
        node = cluster["n0"]
        node.wait_members(blue="in", green="in")
        with SteadyClient(node.router, stream_tokens=10) as client:
            node.wait("requests", lambda: client.completed > 5)
            node.upgrade()
            node.wait_ready()
        client.assert_nothing_lost()
        await assert_streams_continue_and_a_poison_request_is_refused(node, "relay")
        assert_each_request_counts_once(node)


async def test_the_new_relay_under_the_old_daemon(tmp_path, monkeypatch):
    """The relay restarts after the new package was installed, and before the daemon is replaced."""
    package = tmp_path / "yrnode"
    shutil.copytree(build_release(LAST_RELEASE).parent / "source/yrnode", package)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with start_old_cluster(two_replicas(kind="relay")) as cluster:
        node = cluster["n0"]
        # The relay imports its protocols with the ranks from the middleware.
        for part in ("relay", "injected"):
            shutil.rmtree(package / part)
            shutil.copytree(ROOT / "yrnode" / part, package / part)
        for module in (ROOT / "yrnode/util").glob("*.py"):
            # The commands of the last release still need their own.
            if not (package / "util" / module.name).exists():
                shutil.copy(module, package / "util")
        pid = node.pids()["router"]
        run_command(node, "restart", "router")
        node.wait("a new relay", lambda: node.pids()["router"] not in (pid, None))
        node.wait_ready()
        assert str(package / "relay") in read_command_line(node.pids()["router"])
        await assert_streams_continue_and_a_poison_request_is_refused(node, "router")
        pid = node.pids()["router"]
        monkeypatch.delenv("PYTHONPATH")
        node.upgrade()
        node.wait("reports", lambda: node.component("router")["checks"]["relay"]["run_count"] > 10)
        assert (node.pids()["router"], node.find_events("process-replaced")) == (pid, [])
        assert_each_request_counts_once(node)
