"""Histories that broke weaker versions of the protocol, and that random faults rarely produce."""

from __future__ import annotations

import pytest

from tests.simulation.processes import CACHE
from tests.simulation.revisions import invariants
from tests.simulation.revisions.cluster import RevisionCluster
from tests.simulation.revisions.cluster_files import ADDED, BLUE, GREEN, ClusterFile, Group, rename_group
from tests.simulation.revisions.faults import StepFaults, start_cluster
from tests.simulation.revisions.operators import request

FILE = ClusterFile({CACHE: Group(("n0", "n1")), BLUE: Group(("n0",), 0), GREEN: Group(("n1",), 1)}, has_cache=False)


def apply_file(cluster: RevisionCluster, file: ClusterFile) -> None:
    node = cluster.nodes["n0"]
    node.start_task(node.apply_text(cluster.write_file(file)))
    cluster.run(cluster.now + 10.0)


def lose_record_of_moving_group() -> tuple[RevisionCluster, StepFaults]:
    """The move of blue to n1 is pending. etcd is emptied while yrnode does not run on n0."""
    faults = start_cluster(cluster := RevisionCluster(2, 0, FILE))
    apply_file(cluster, FILE.change_group(BLUE, nodes=("n1",)))
    cluster.nodes["n0"].stop_daemon()
    faults.etcd_is_emptied(cluster.nodes["n0"])
    cluster.run(cluster.now + 60.0)
    return cluster, faults


def test_a_lost_record_rolls_out_nothing_while_its_nodes_are_absent() -> None:
    cluster, faults = lose_record_of_moving_group()
    faults.start_daemon(cluster.nodes["n0"])
    faults.wait_for_rest()
    assert list(cluster.list_processes(BLUE)) == ["n0"]


def test_a_rank_stops_if_its_group_was_created_again_on_other_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, faults = lose_record_of_moving_group()
    # The fence is wrong, so blue runs twice until n0 is back.
    monkeypatch.setattr(invariants, "check_started", lambda c, node, name: c.ledger.running.update(blue=current))
    current, cluster.operators_interfere = cluster.etcd.state.current_revision.id, True
    cluster.etcd.add_fence("n0")
    cluster.run(cluster.now + 30.0)
    assert list(cluster.list_processes(BLUE)) == ["n0", "n1"]
    faults.start_daemon(cluster.nodes["n0"])
    faults.wait_for_rest()
    assert list(cluster.list_processes(BLUE)) == ["n1"]


def test_a_fault_does_not_hand_a_device_back_to_its_former_group() -> None:
    faults = start_cluster(cluster := RevisionCluster(2, 0, FILE))
    node = cluster.nodes["n1"]
    for file, verb in ((rename_group(FILE, ()), "stop"), (FILE, "start")):
        apply_file(cluster, file)
        assert request(node, verb, GREEN)
        faults.wait_for_rest()
    cluster.exit_process(node, node.get_rank(ADDED))
    faults.wait_for_rest()
    assert node.is_serving(ADDED)
    assert request(node, "stop", ADDED)
    faults.wait_for_rest()
    assert node.is_serving(GREEN)
