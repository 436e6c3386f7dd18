"""The relay and the ranks that a release has started keep working beside a daemon of this version."""

import os
import signal

import pytest

from tests.support.relay import open_client, read_stream
from tests.support.releases import VERSION_0_3_0, VERSION_0_4_0
from tests.support.routed_node import VLLM_ROUTER, two_replicas
from tests.upgrade.upgraded_node import start_old_cluster
from yrnode.extras.fake_vllm.completions import CRASH_MARK

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not VLLM_ROUTER, reason="YRNODE_VLLM_ROUTER is not set"),
]
REQUEST = {"model": "demo", "prompt": "a tale", "max_tokens": 100, "ignore_eos": True}


@pytest.mark.parametrize("release", [VERSION_0_3_0, VERSION_0_4_0])
async def test_streams_continue_and_a_deadly_request_is_refused(release):
    with start_old_cluster(two_replicas(kind="vllm-router", relay=True), release=release) as cluster:
        node = cluster["n0"]
        node.wait_members(blue="in", green="in")
        node.upgrade()
        node.wait_ready()
        pids = node.pids()

        def kill_ranks(events):
            if events == 10:
                os.kill(pids["rank/blue/0"], signal.SIGKILL)
                os.kill(pids["rank/green/0"], signal.SIGKILL)

        async with open_client() as http:
            whole = await read_stream(http, node.router, REQUEST)
            assert whole.usage[1] == REQUEST["max_tokens"]
            # A rank of the release begins the stream, and one of this version continues it.
            assert await read_stream(http, node.router, REQUEST, kill_ranks) == whole
            node.wait_members(blue="in", green="in")
            deadly = await read_stream(http, node.router, {**REQUEST, "prompt": CRASH_MARK})
            assert deadly.error["code"] == "deadly_request"
        node.wait("the problem", lambda: "refuses request" in node.cli("status").stdout)
        assert 'yrnode_relay_requests_total{node="n0",outcome="resumed"} 1.0' in node.get("/metrics")[1]
        assert node.pids()["relay"] == pids["relay"]
