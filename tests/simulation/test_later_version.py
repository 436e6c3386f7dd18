"""Random faults while every second node writes as a later version of yrnode, with unknown fields and reasons."""

import json
from dataclasses import replace

import pytest

from tests.simulation.faults import ALL_FAULTS, FAULTS_S, FaultInjection, run_faults
from tests.simulation.simulated_cluster import SimulatedCluster
from tests.support import future
from yrnode.model.action import PublishRequest, WriteRecords
from yrnode.model.cause import Reason
from yrnode.model.group import GroupOperation
from yrnode.store import codec


def pass_through_etcd(value, *, is_later):
    data = json.loads(codec.encode(value))
    return codec.decode_as(type(value), json.dumps(future.extend(data) if is_later else data).encode())


class MixedCluster(SimulatedCluster):
    """`written_back`: how often this version has replaced a value that had an unknown reason."""

    written_back = 0

    def commit(self, node, action, known):
        is_later = self.node_names.index(node.name) % 2 == 1
        written = action
        if isinstance(action, WriteRecords):
            records = {group: pass_through_etcd(r, is_later=is_later) for group, r in action.records.items()}
            written = replace(action, record=records.pop(action.name), coupled_records=records)
        elif isinstance(action, PublishRequest):
            written = replace(action, request=pass_through_etcd(action.request, is_later=is_later))
        before = self.etcd.state
        is_committed = super().commit(node, written, known)
        if is_committed and not is_later:
            self._check_write(action, before)
        return is_committed

    def _check_write(self, action, before):
        if action.operation is GroupOperation.RESTORE_RECORD:
            if action.cause.reason is Reason.ETCD_DATA_LOST and not any("INJECT etcd_is" in h for h in self.history):
                self.fail(f"U: the record of {action.name} is taken for lost")
            return
        for group in action.records if isinstance(action, WriteRecords) else ():
            old, new = before.records[group].record, self.etcd.state.records[group].record
            if old.has_same_state(new) and old.cause != new.cause:
                self.fail(f"U: {action.operation.value} of {group} changes the cause {old.cause!r}")
            self.written_back += old.cause.reason == future.REASON


def run_seed(seed):
    cluster = MixedCluster(3, seed, coupled=seed % 2 == 1)
    return cluster, run_faults(cluster, FaultInjection(cluster, FAULTS_S, ALL_FAULTS), 2 + seed % 5)


@pytest.mark.long
def test_groups_recover_beside_a_later_version():
    results = [run_seed(seed) for seed in range(40)]
    states = [state for _, final in results for state in final.values()]
    assert states.count("serving") > 0.8 * len(states)
    assert sum(cluster.written_back for cluster, _ in results) > 40
