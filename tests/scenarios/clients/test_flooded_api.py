"""A node whose API is flooded still recovers and accepts requests, and releases all resources afterwards."""

from __future__ import annotations

import json
import time

import psutil
import pytest

from tests.support.cluster_file import node_file
from tests.support.flood import flooded
from tests.support.node import yrnode
from yrnode.api.rejected_requests import MAX_SINGLE_EVENTS, WINDOW_S

pytestmark = pytest.mark.slow


def test_a_flooded_node_recovers_and_closes_its_connections() -> None:
    with yrnode(node_file(ranks=1), ready=True) as node:
        for path in ("/status", "/metrics", "/", "/events?since=0") * 20:
            assert node.get(path)[0] == 200
        daemon = psutil.Process(node.process.pid)
        began = time.monotonic()
        fds = daemon.num_fds()
        with flooded(node):
            for _ in range(4):
                assert node.cli("status", timeout=60).returncode in (0, 1)
            done = node.cli("drill", "kill", "rank/serve/0", "--yes", "--timeout", "60s", "-o", "json", timeout=110)
        result = json.loads(done.stdout)
        node.wait("files closed", lambda: daemon.num_fds() <= fds + 2)
        assert result["passed"], result
        refused = [e for e in node.events() if e["type"] == "request-rejected"]
        assert 1 <= len(refused) <= (MAX_SINGLE_EVENTS + 1) * (2 + (time.monotonic() - began) / WINDOW_S)
        assert node.output.read_text().count("could not be served") <= 2 + (time.monotonic() - began) / WINDOW_S
