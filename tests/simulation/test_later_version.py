"""Random faults while every second node writes as a later version of yrnode, with unknown fields and reasons."""

import json
from dataclasses import replace

import pytest

from tests.simulation.faults import ALL_FAULTS, FAULTS_S, FaultInjection, run_faults
from tests.simulation.invariants import InvariantViolation
from tests.simulation.simulated_cluster import SimulatedCluster
from tests.support import future
from yrnode.model.action import PublishRequest, WriteRecords
from yrnode.model.cause import Reason
from yrnode.model.group import GroupOperation, GroupRecord
from yrnode.store import codec


def pass_through_etcd(value, *, is_later):
    data = json.loads(codec.encode(value))
    return codec.decode_as(type(value), json.dumps(future.extend(data) if is_later else data).encode())


class MixedCluster(SimulatedCluster):
    """`written_back`: how often this version has replaced a value that had unknown fields."""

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
            self._check_unknown_fields(action, before)
        return is_committed

    def _check_unknown_fields(self, action, before):
        if action.operation is GroupOperation.RESTORE_RECORD:
            if action.cause.reason is Reason.ETCD_DATA_LOST and not any("INJECT etcd_is" in h for h in self.history):
                self.fail(f"U: the record of {action.name} is taken for lost")
            return
        for group in action.records if isinstance(action, WriteRecords) else ():
            old, new = before.records[group].record, self.etcd.state.records[group].record
            if (old.unknown_fields, old.rollout.unknown_fields) != (new.unknown_fields, new.rollout.unknown_fields):
                self.fail(f"U: {action.operation.value} of {group} loses unknown fields")
            if old.has_same_state(new) and old.cause != new.cause:
                self.fail(f"U: {action.operation.value} of {group} changes the cause {old.cause!r}")
            self.written_back += bool(old.unknown_fields)


def run_seed(seed):
    cluster = MixedCluster(3, seed, coupled=seed % 2 == 1)
    return cluster, run_faults(cluster, FaultInjection(cluster, FAULTS_S, ALL_FAULTS), 2 + seed % 5)


@pytest.mark.long
def test_nothing_of_a_later_version_is_lost():
    results = [run_seed(seed) for seed in range(40)]
    states = [state for _, final in results for state in final.values()]
    assert states.count("serving") > 0.8 * len(states)
    assert sum(cluster.written_back for cluster, _ in results) > 40


def test_a_version_that_drops_unknown_fields_is_detected(monkeypatch):
    create = GroupRecord.begin_next_generation
    monkeypatch.setattr(
        GroupRecord, "begin_next_generation", lambda *a, **k: replace(create(*a, **k), unknown_fields=())
    )
    with pytest.raises(InvariantViolation, match=r"U: restart of \w+ loses unknown fields"):
        list(map(run_seed, range(40)))
