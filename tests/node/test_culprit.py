"""Every node names the component that has failed, not those that restart with it."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import RARE_TESTS, cluster_file

pytestmark = pytest.mark.long


def test_both_nodes_name_the_killed_rank() -> None:
    with cluster(cluster_file(2, args={"fake-load-time": 8}, checks=RARE_TESTS), 2, ready=True) as nodes:
        nodes.wait("idle engines", lambda: all(node.is_idle() for node in nodes.nodes.values()))
        os.kill(nodes["n1"].pids()["rank/serve/1"], signal.SIGKILL)
        nodes.wait("the restart", lambda: nodes["n0"].component("rank/serve/0")["generation"] == 2)
        innocent = nodes["n0"].component("rank/serve/0")
        assert innocent["last_failure"] is None
        stop = nodes["n0"].find_events("stopping")[-1]
        assert (stop["reason"], stop["message"]) == ("group", "group restart (serve/2)")
        for node in nodes.nodes.values():
            (incident,) = json.loads(node.get("/incidents")[1])
            assert [(c["component"], c["node"]) for c in incident["culprits"]] == [("rank/serve/1", "n1")]
            for text in (node.cli("incidents").stdout, node.cli("events").stdout, node.get("/")[1]):
                assert "rank/serve/1 on n1" in text
                assert "rank/serve/0 on n0" not in text
