"""A change while the machine n2 is dead and fenced, and the return of that machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.processes import CACHE
from tests.simulation.revisions import cluster_files, operators
from tests.simulation.revisions.cluster import RevisionCluster
from tests.simulation.revisions.cluster_files import BLUE, GREEN, ClusterFile, Edit, Group
from tests.simulation.revisions.faults import StepFaults, start_cluster
from yrnode.model.revision import get_number

CHANGE_S = 120.0
LAYOUTS = {"alone": ("n2",), "with a partner": ("n1", "n2")}
FAULTS = ("daemon_exits", "host_reboots", "etcd_is_unavailable", "answers_are_lost", "node_is_disconnected")


class DeadMachine(RevisionCluster):
    """Blue runs on n0, and green needs n2. `starts`: the revisions of green's starts on n2 since its death."""

    def __init__(self, seed: int, green: tuple[str, ...]) -> None:
        groups = {CACHE: Group(("n0", "n1", "n2")), BLUE: Group(("n0",), 0), GREEN: Group(green, 1)}
        self.starts: list[int] = []
        super().__init__(3, seed, ClusterFile(groups, has_replicas=True))
        self.faults: StepFaults = start_cluster(self)
        self.faults._stop_host(self.nodes["n2"])
        self.run(self.now + self.draw(10.0, 70.0))
        self.etcd.add_fence("n2")
        self.notify_watchers()
        self.starts.clear()

    def start_process(self, node, name) -> None:
        super().start_process(node, name)
        if name == f"rank/{GREEN}/n2":
            self.starts.append(get_number(node.processes[name].revision))

    def change(self, *edits: Edit) -> None:
        self.run_task(operators.change_cluster(self, edits, drain_s=5.0))
        self.run(self.now + CHANGE_S)

    def switch_on(self) -> None:
        self.faults._start_host(self.nodes["n2"])

    def list_serving(self, group: str) -> list[int]:
        return [get_number(p.revision) for p in self.list_processes(group).values() if p.state == "serving"]


def break_green(file: ClusterFile, machines: tuple[str, ...]) -> ClusterFile:
    return file.change_group(GREEN, is_faulty=True)


CHANGES = {
    "a flag": ([cluster_files.change_flags], 2, [2]),
    "a flag and the cache": ([cluster_files.change_flags, cluster_files.change_cache], 2, [2]),
    "another model": ([cluster_files.switch_model], 2, [2]),
    "blocks that need an empty cache": ([cluster_files.change_block_format], 2, [2]),
    "coupled groups": ([cluster_files.toggle_coupling], 2, [2]),
    "a flag that fails": ([cluster_files.change_flags, cluster_files.break_group], 1, [1]),
    "other blocks that fail": ([cluster_files.change_block_format, cluster_files.break_group], 1, [1]),
    "a flag that fails only on the dead machine": ([cluster_files.change_flags, break_green], 2, [2, 1]),
}
"""The edits, the revision with which blue ends, and those with which green starts after the return."""


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("change", CHANGES)
def test_the_others_change_and_the_node_follows_when_it_returns(change: str, layout: str) -> None:
    edits, blue, starts = CHANGES[change]
    cluster = DeadMachine(0, LAYOUTS[layout])
    cluster.change(*edits)
    assert cluster.etcd.state.records[BLUE].record.rollout.attempt == 1
    assert cluster.list_serving(BLUE) == [blue]
    serving = cluster.list_processes(BLUE)["n0"]
    cluster.switch_on()
    cluster.faults.wait_for_rest()
    assert cluster.starts == starts
    assert cluster.list_processes(BLUE)["n0"] is serving
    assert not cluster.etcd.state.fences


def test_a_change_that_was_undone_meanwhile_is_not_taken() -> None:
    cluster = DeadMachine(0, LAYOUTS["alone"])
    first = cluster.file
    cluster.change(cluster_files.change_flags)
    cluster.change(lambda *_: first)
    cluster.switch_on()
    cluster.faults.wait_for_rest()
    assert (cluster.list_serving(BLUE), cluster.starts) == ([3], [1])


def test_a_return_does_not_empty_the_cache_of_a_serving_group() -> None:
    cluster = DeadMachine(0, LAYOUTS["alone"])
    node = cluster.nodes["n0"]
    node.start_task(node.apply_text(cluster.write_file(replace(cluster.file, block_format=1))))
    cluster.run(cluster.now + 10.0)
    cluster.switch_on()
    cluster.faults.wait_for_rest()
    assert (cluster.list_serving(BLUE), cluster.starts) == ([1], [1])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_a_fault_during_the_return(seed: int) -> None:
    cluster = DeadMachine(seed, list(LAYOUTS.values())[seed % len(LAYOUTS)])
    cluster.change(cluster.random.choice([cluster_files.change_flags, cluster_files.change_block_format]))
    cluster.switch_on()
    cluster.run(cluster.now + cluster.draw(0.0, 3.0))
    getattr(cluster.faults, FAULTS[seed % len(FAULTS)])(cluster.nodes[cluster.random.choice(("n1", "n2"))])
    cluster.faults.wait_for_rest()
    assert set(cluster.starts) == {2}
    assert not cluster.etcd.state.fences
