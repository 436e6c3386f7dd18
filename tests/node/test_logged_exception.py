"""A worker logs an exception and stays alive, so its group hangs instead of exiting."""

import json

import pytest

from tests.support.cluster import cluster
from tests.support.cluster_file import NO_PROBES, cluster_file
from tests.support.keys import stored

pytestmark = pytest.mark.long
# A stall and several unanswered canaries fit into the limit.
CHECKS = {"rank.progress": {"period": "1s", "stall_timeout": "25s"}, "rank.canary": {"period": "1s", "timeout": "4s"}}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """The group serves again. It has two nodes, because on a single one its idle processes would show the hang."""
    faults = tmp_path_factory.mktemp("faults")
    file = cluster_file(2, args={"fake-faults": faults}, checks=NO_PROBES | CHECKS)
    # Only the first worker of a rank reports an exception to its engine, and the last one gets the fault.
    with cluster(file.changed({"groups.serve.tensor_parallel": 2}), 2, ready=True) as nodes:
        (faults / "1.worker").write_text("raise a planted fault")
        nodes.wait("the exception", lambda: "a planted fault" in (nodes.dir / "n1/log/rank-serve-1.log").read_text())
        nodes.wait("the restart", lambda: nodes.get_generations() == {(2, "running")} and nodes.is_serving(), 180)
        yield nodes


def test_the_group_restarts_once(nodes):
    assert nodes.list_restarts() == [2]


def test_the_restart_does_not_wait_for_the_stall_limit(nodes):
    """The record of a group keeps a limit that has caused a restart."""
    assert stored(nodes["n0"], "serve")["longest_stall_s"] == 0
    culprit = json.loads(nodes["n0"].get("/incidents?name=serve/2")[1])["culprits"][0]
    assert culprit["component"] == "rank/serve/1"
    assert "a planted fault" in culprit["detail"]
