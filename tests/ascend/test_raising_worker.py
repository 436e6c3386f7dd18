"""A real worker raises on one of two ranks. That rank and its exception are the culprit."""

import json

import pytest

from tests.support import netns
from tests.support.ascend_cluster import RANK_PORT, READY_S, build_cluster_file, build_group, running

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]


def test_the_rank_of_the_worker_is_the_culprit(lab, tmp_path):
    group = build_group(lab, {"n0": 1, "n1": 1}, model="moe", args={"distributed-executor-backend": "mp"})
    with running(build_cluster_file(lab, {"serve": group}, env={"ASCEND_LAB_FAULTS": str(tmp_path)}), 2) as cluster:
        (tmp_path / "step.1").write_text("raise")
        cluster["n0"].chat(f"http://{netns.address(1)}:{RANK_PORT}")
        cluster.wait("a restart", lambda: cluster.list_restarts("serve"), READY_S)
        (tmp_path / "step.1").unlink()
        cluster.wait("the next start", lambda: cluster.get_generations() == {(2, "running")}, READY_S)
        for node in cluster.nodes.values():
            (incident,) = json.loads(node.cli("incidents", "-o", "json").stdout)
            print(incident["cause"], incident["culprits"])
            (culprit,) = incident["culprits"]
            assert (culprit["component"], incident["certainty"]) == ("rank/serve/1", "certain")
            assert "injected fault at step" in culprit["detail"]
        assert "WorkerProc hit an exception" in (cluster.dir / "n1/log/rank-serve-1.log").read_text()
