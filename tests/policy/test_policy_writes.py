"""The conditions of the writes to etcd, and which fields of a group's record survive a restart."""

from __future__ import annotations

from dataclasses import fields, replace

import pytest

from tests.policy.snapshots import DEATH, ME, cluster_state, record, serve, snapshot
from yrnode.model.blocks import BlockKind, SpoiledBlocks
from yrnode.model.cluster import ClusterState, Fence, OperatorRequest, StoredRecord
from yrnode.model.conditions import Condition, KeyUnchanged, NoLaterRequest, RingUnused, SameData
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.group import GroupKind, GroupOperation, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.incident import Incident, NodeTime
from yrnode.model.revision import RolloutState
from yrnode.policy.cluster import writes

GROUP = serve(record(GroupState.STOPPING, n=4, nodes=(ME, "former")), nodes=(ME, "n1", "n2"))
FENCES = {node: Fence("operator", mod_revision=5) for node in (ME, "former", "unrelated")}
REPORTS = {ME: PhaseReport(4, Phase.CLEAN), "n1": PhaseReport(3, Phase.READY)}
CLUSTER = cluster_state(GROUP, REPORTS, fences=FENCES)
SAME_RECORD = KeyUnchanged("record", "serve", mod_revision=7)
NO_CHANGE = (NoLaterRequest(store_version=9), KeyUnchanged("replacements", "replacements", mod_revision=0))
USED_FENCES = (KeyUnchanged("fence", "former", mod_revision=5), KeyUnchanged("fence", ME, mod_revision=5))
UNUSED_RING = (SameData("uuid"), RingUnused(frozenset({ME})))


@pytest.mark.parametrize(
    ("operation", "kind", "expected"),
    [
        (GroupOperation.RESTORE_RECORD, GroupKind.SERVING, (SAME_RECORD,)),
        (GroupOperation.RESTART, GroupKind.SERVING, (SAME_RECORD, *NO_CHANGE)),
        (GroupOperation.RESTART, GroupKind.CACHE, (SAME_RECORD, *NO_CHANGE)),
        (GroupOperation.START, GroupKind.SERVING, (SAME_RECORD, *NO_CHANGE, *USED_FENCES)),
        (GroupOperation.START, GroupKind.CACHE, (SAME_RECORD, *NO_CHANGE, *USED_FENCES, *UNUSED_RING)),
    ],
)
def test_the_conditions_of_a_record(
    operation: GroupOperation, kind: GroupKind, expected: tuple[Condition, ...]
) -> None:
    written = replace(GROUP.record, etcd_data_id="uuid")
    action = writes.write_records(operation, replace(GROUP, kind=kind), DEATH, written, snapshot(cluster=CLUSTER))
    assert action.conditions == expected
    assert action.deletes_ring == (UNUSED_RING[0] in expected)


def test_a_missing_record_and_coupled_records_are_compared_too() -> None:
    s = snapshot(cluster=replace(CLUSTER, records={"decode": StoredRecord(record(), mod_revision=8)}))
    action = writes.write_records(GroupOperation.RESTART, GROUP, DEATH, record(), s, {"decode": record()})
    assert action.conditions == (KeyUnchanged("record", "serve", 0), KeyUnchanged("record", "decode", 8), *NO_CHANGE)


def test_a_fence_is_removed_only_while_the_records_of_this_nodes_groups_are_unchanged() -> None:
    records = {**CLUSTER.records, "elsewhere": StoredRecord(record(), mod_revision=8)}
    action = writes.remove_fence(DEATH, snapshot(cluster=replace(CLUSTER, records=records)))
    assert action.conditions == (KeyUnchanged("fence", ME, mod_revision=5), SAME_RECORD)


def test_a_request_replaces_only_the_one_that_was_read() -> None:
    request = OperatorRequest(seq=1, mod_revision=3)
    filled = ClusterState(operator_requests={"all": request})
    for cluster, read in ((ClusterState(), 0), (filled, 3)):
        assert writes.publish_request("all", request, cluster).conditions == (KeyUnchanged("request", "all", read),)


KEPT = {
    "failures": 2,
    "etcd_nodes": (ME,),
    "coordinators": {ME: "10.0.0.1:31511"},
    "replacements": 3,
    "left_blocks": (BlockKind("model"),),
    "nodes": (ME,),
    "rollout": RolloutState("1-abc"),
    "longest_stall_s": 200.0,
    "longest_start_s": 1800.0,
    "collapsed_generation": 2,
    "collapsed_node": ME,
    "spoiled_blocks": (SpoiledBlocks("serve", "model", 2),),
    "incident": Incident("serve/3", NodeTime(), (DEATH,)),
}
RESET = {
    "backoff_s": 4.0,
    "rpc_port": 1234,
    "etcd_data_id": "uuid",
    "written_by": ME,
    "written_at": 1e9,
    "began_at": NodeTime(ME, 1e9),
    "recovery": EngineRecovery(step=1),
    "started_at": 1.7e9,
}


def test_every_field_of_a_record_is_kept_or_reset_by_a_restart() -> None:
    undecided = {field.name for field in fields(GroupRecord)} - {"generation", "state", "cause", *KEPT, *RESET}
    assert not undecided, "add it to KEPT, or to RESET and GroupRecord.begin_next_generation"
    following = record(n=3, **KEPT, **RESET).begin_next_generation(GroupState.STOPPING, DEATH)
    assert following == GroupRecord(4, GroupState.STOPPING, DEATH, **KEPT)
