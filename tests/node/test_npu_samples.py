"""Two nodes with certificates, of which only one has NPUs: the other one shows them, and alerts."""

import json
import os

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import address, cluster_file, free_everywhere
from tests.support.npu_tables import format_npu_table
from yrnode.programs.etcd.certificate_authority import issue_certificates

pytestmark = [pytest.mark.long, pytest.mark.windows({"yrnode.node.runner.host_watch.SHORT_PERIOD_S": 1.0})]


def test_a_critical_npu_of_another_node_is_shown_and_restarts_nothing(tmp_path):
    tool = tmp_path / "npu-smi"
    tool.write_text(f"#!/bin/sh\necho '{format_npu_table(2, critical=[0])}'\n")
    tool.chmod(0o755)
    first = free_everywhere(2, 7)
    changes = {f"nodes.{name}.api.peer_port": first + 6 for name in ("n0", "n1")}
    changes |= {"etcd.tls": "./ca/all", "nodes.n1.env.PATH": f"{tmp_path}:{os.environ['PATH']}"}
    with cluster(cluster_file(2, first=first).changed(changes), 2, start=False) as nodes:
        issue_certificates(nodes.dir / "ca", {"all": [address(0), address(1)]})
        nodes.start()
        nodes.wait_ready(180)
        other = nodes["n0"]

        found = nodes.wait("the NPUs", lambda: json.loads(other.get("/npus")[1])["nodes"])
        shown = [(npu["health"], npu["used_bytes"], npu["total_bytes"]) for npu in found.pop("n1")["devices"]]
        assert shown == [("Critical", 2950 * 2**20, 64 * 2**30), ("OK", 2950 * 2**20, 64 * 2**30)]
        assert found == {}

        series = 'kind="host-changed",node="n0",problem_node="n1",specific_alert=""} 1'
        nodes.wait("the series of the alert", lambda: series in other.get("/metrics")[1])
        assert 'yrnode_npu_health{health="Critical",node="n1",npu="0"} 1' in nodes["n1"].get("/metrics")[1]
        status = other.status()
        assert (status["service"]["state"], status["groups"]["serve"]["generation"]) == ("serving", 1)
