"""Relays, ranks and daemons of 0.5.0, which record no requests, work beside those that do."""

import json

import pytest

from tests.support.relay import open_client, read_stream
from tests.support.releases import VERSION_0_5_0
from tests.support.revisions import run_command
from tests.support.routed_node import two_replicas
from tests.upgrade.upgraded_node import start_old_cluster
from yrnode.relay.protocol.access_log import DIRECTORY, FILE

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("quick_commands")]


async def send_stream(node, request_id):
    node.wait_ready()
    node.wait_members(blue="in", green="in")
    body = {"model": "demo", "prompt": "a tale", "max_tokens": 12, "ignore_eos": True}
    async with open_client() as http:
        joined = await read_stream(http, node.router, body, headers={"X-Request-Id": request_id})
    assert joined.usage[1] == body["max_tokens"]


async def test_the_log_begins_with_the_first_new_relay_and_outlasts_a_downgrade():
    with start_old_cluster(two_replicas(kind="relay"), release=VERSION_0_5_0) as cluster:
        node = cluster["n0"]
        node.upgrade()
        await send_stream(node, "old-relay")
        assert "not restarted since yrnode 0.5.0" in run_command(node, "requests", "old-relay", code=1)
        assert not any(target["pending"] for target in node.status()["config"]["targets"])

        pids = node.pids()
        run_command(node, "restart", "router")
        node.wait("a new relay", lambda: node.pids()["router"] not in (pids["router"], None))
        await send_stream(node, "old-rank")
        node.wait("the line", lambda: node.cli("requests", "old-rank").returncode == 0)
        [request] = json.loads(node.cli("requests", "old-rank", "-o", "json").stdout)["latest"]
        assert (request["outcome"], request["completion_tokens"]) == ("completed", 12)
        assert [name for name, pid in node.pids().items() if pid != pids[name]] == ["router"]

        node.downgrade()
        await send_stream(node, "old-daemon")
        [log] = cluster.dir.rglob(f"{DIRECTORY}/{FILE}")
        node.wait("the line", lambda: "old-daemon" in log.read_text())
