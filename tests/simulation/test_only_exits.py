"""Random faults with `restarts.only_exits`. It is switched off at the end, and all groups must then serve again.

Y: A running rank stops only after a process of its generation has exited or its machine was lost, with a coupled
group, or at an operator's request. A running worker stops only after etcd has lost its data.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from tests.simulation.faults import ALL_FAULTS, FAULTS_S, FaultInjection, run_faults
from tests.simulation.mutants import Mutant
from tests.simulation.processes import CACHE, GROUP, get_group
from tests.simulation.seeds import check_mutant, with_seeds
from tests.simulation.simulated_cluster import SimulatedCluster
from tests.simulation.simulated_node import SimulatedNode
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Reason
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.rendered import RestartSettings
from yrnode.policy.components import cache, component
from yrnode.policy.group import serving
from yrnode.policy.withheld_restarts import find_withheld_restarts

KINDS = [*ALL_FAULTS, *["rank_hangs", "start_stalls", "worker_hangs", "worker_leaves_ring"] * 5]


class Node(SimulatedNode):
    def _prepare_decision(self):
        self.state.settings = RestartSettings(only_exits=self.cluster.only_exits)
        return super()._prepare_decision()

    def _perform(self, action):
        if isinstance(action, ComponentAction) and action.operation is ComponentOperation.STOP:
            self.cluster.check_stop(self, action)
        return super()._perform(action)

    def stop_host(self):
        self.cluster.may_stop |= {(name, group.started_generation) for name, group in self.state.groups.items()}
        super().stop_host()


class Cluster(SimulatedCluster):
    """`may_stop`: serving groups with a generation. It follows what has happened, not what the nodes conclude."""

    def __init__(self, seed):
        super().__init__(1 + seed % 3, seed, coupled=seed % 4 == 1)
        self.only_exits = True
        self.may_stop = set()
        self.withheld = Counter()

    def _create_node(self, name):
        return Node(self, name)

    def exit_process(self, node, name, when=""):
        if process := node.processes.get(name):
            self.may_stop.add((get_group(name), process.generation))
        super().exit_process(node, name, when)

    def _is_requested(self, cause):
        return self.operators_interfere and cause.reason is Reason.OPERATOR

    def _write_records(self, action):
        is_allowed = self._is_requested(action.cause) or (action.name, action.record.generation - 1) in self.may_stop
        if is_allowed:
            self.may_stop |= {(name, record.generation - 1) for name, record in action.records.items()}
        super()._write_records(action)

    def check_stop(self, node, action):
        process = node.processes.get(action.name)
        if not self.only_exits or process is None or process.state == "exited":
            return
        generation = get_group(action.name), process.generation
        if self._is_requested(action.cause):
            self.may_stop.add(generation)
        has_lost_ring = process.ring != self.etcd.state.etcd_data_id
        if not (has_lost_ring if action.name == "worker" else generation in self.may_stop):
            self.fail(f"Y: {node.name} stops {action.name}, which is {process.state}: {action.cause}")


class Faults(FaultInjection):
    def worker_hangs(self, node):
        self._fail_worker(node, "acts")

    def worker_leaves_ring(self, node):
        self._fail_worker(node, "ring")

    def _fail_worker(self, node, check):
        if worker := node.processes.get("worker"):
            node.record_result("worker", worker, check, passed=False)

    def stop(self):
        cluster = self._cluster
        for node in cluster.nodes.values():
            cluster.withheld.update(list(find_withheld_restarts(node.state.create_snapshot(cluster.now))))
        cluster.only_exits = False
        super().stop()


def simulate(seed):
    """Return the targets that were left to an operator."""
    cluster = Cluster(seed)
    run_faults(cluster, Faults(cluster, FAULTS_S, KINDS), 6)
    return cluster.withheld


@with_seeds(100, fast=15)
def test_only_exits_and_operators_stop_what_runs(seeds):
    assert sum(map(simulate, seeds), Counter()).keys() >= {GROUP, CACHE, "worker"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "name"), [(component, "find_failure"), (cache, "find_failure"), (serving, "_find_late_node")]
)
def test_a_rule_that_ignores_the_switch_is_detected(module, name):
    rule = getattr(module, name)

    def ignore_switch(subject, snapshot):
        return rule(subject, replace(snapshot, settings=RestartSettings()))

    check_mutant(Mutant(name, "Y", simulate, lambda patch: patch.setattr(module, name, ignore_switch)), range(100))
