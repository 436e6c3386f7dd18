"""While nodes run different protocol versions, nothing shared is written and running components are not affected."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import DEATH, ME, RANKS, record, serve, snapshot, spec, view
from tests.support.node_state import create_node_state
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import (
    PROTOCOL_VERSION,
    ClusterOperation,
    Fence,
    NodeRegistration,
    OperatorRequest,
    StoredRecord,
)
from yrnode.model.engine_recovery import EnginePoll
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.facts import StartTimes
from yrnode.model.group import GroupKind, GroupOperation, GroupState, Phase
from yrnode.model.incident import FaultReport, Incident, LateFault, NodeTime
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RestartSettings, RevisionView
from yrnode.model.replacement import Machine, Replacement, Replacements
from yrnode.model.revision import RolloutState
from yrnode.model.snapshot import Snapshot
from yrnode.node import state
from yrnode.node.decisions import decide_actions
from yrnode.node.operator import operator_requests
from yrnode.policy.cluster import protocol
from yrnode.policy.group import prerequisites
from yrnode.policy.operator.impact import validate_request
from yrnode.policy.operator.verbs import resolve_request

G, C = GroupOperation, ClusterOperation
CLEAN = [view(name, ComponentState.CLEANING, cleanup_done=True, generation=0) for name in RANKS]
RESTART = Cause(Reason.OPERATOR, "restart serve")
REPLACEMENT = Replacement(1, "old", "new", 1, Machine("10.0.0.9"), NodeTime())
WRITES = {*GroupOperation, *ClusterOperation} - {
    G.SAVE_RECORD,
    G.PUBLISH_PHASE,
    C.ACCEPT_REQUEST,
    C.SAVE_ROLLOUT,
}


def add_node(s: Snapshot, version: int = PROTOCOL_VERSION + 1) -> Snapshot:
    """Add a node with this protocol version."""
    nodes = {ME: NodeRegistration("i"), "n1": NodeRegistration("j", protocol_version=version)}
    return replace(s, cluster=replace(s.cluster, nodes=nodes))


def list_operations(s: Snapshot) -> set[object]:
    return {action.operation for action in decide_actions(s)}


def with_cluster(s: Snapshot, **fields: object) -> Snapshot:
    return replace(s, cluster=replace(s.cluster, **fields))  # type: ignore[arg-type]


WRITING = {
    G.RESTART: snapshot(view(RANKS[0], exit_cause=DEATH)),
    G.FAIL: snapshot(
        view(RANKS[0], exit_cause=DEATH), group=serve(record(failures=2)), settings=RestartSettings(restart_limit=2)
    ),
    "requested restart": snapshot(group=serve(record(), restart_request=RESTART)),
    G.START: snapshot(*CLEAN, group=serve(record(GroupState.STOPPING))),
    G.RECOVER: snapshot(
        view(RANKS[0], exit_cause=DEATH),
        group=serve(record(), ready_since=0.0),
        group_layouts={"serve": GroupLayout((ME,), tolerant_ranks=dict.fromkeys(RANKS, ME))},
        engine_polls={"serve": EnginePoll(can_scale_down=True)},
    ),
    G.RESET_FAILURES: snapshot(group=serve(record(failures=1), ready_since=-600.0)),
    G.RECORD_COLLAPSE: snapshot(
        group=serve(record(n=2, collapsed_generation=1)),
        group_layouts={"serve": GroupLayout((ME,), block_format={"model": "m"})},
    ),
    G.ASSIGN_REVISION: replace(snapshot(), revisions=RevisionView("1-00000000")),
    G.MARK_GOOD: add_node(
        snapshot(group=serve(record(rollout=RolloutState(good="1-00000000")), ready_since=-600.0)), PROTOCOL_VERSION
    ),
    G.UPDATE_NODES: add_node(
        snapshot(group=replace(serve(record(nodes=(ME, "gone"))), kind=GroupKind.CACHE)), PROTOCOL_VERSION
    ),
    G.OPEN_INCIDENT: snapshot(
        view(RANKS[0], ComponentState.STARTING),
        group=serve(record(cause=Cause(Reason.OPERATOR, "restart"), began_at=NodeTime())),
        start_times=StartTimes(groups={"serve": 3.0}),
    ),
    G.CORRECT_INCIDENT: snapshot(
        group=serve(record(incident=Incident("serve/1", NodeTime(), (DEATH,)))),
        late_faults={RANKS[0]: LateFault(FaultReport(replace(DEATH, detail="late"), NodeTime()), "serve/1")},
    ),
    G.CLOSE_INCIDENT: snapshot(
        group=serve(record(incident=Incident("serve/1", NodeTime(), (DEATH,))), ready_since=0.0)
    ),
    G.RESTORE_RECORD: with_cluster(snapshot(group=serve(record(n=3))), records={}),
    C.PUBLISH_REQUEST: replace(snapshot(), operator_requests={"serve": OperatorRequest(3)}),
    C.REMOVE_FENCE: with_cluster(snapshot(), fences={ME: Fence("op", mod_revision=5)}),
    C.WRITE_REPLACEMENTS: replace(snapshot(), revisions=RevisionView(replacements=Replacements((REPLACEMENT,)))),
}


@pytest.mark.parametrize(("write", "s"), WRITING.items())
def test_nothing_shared_is_written(write: object, s: Snapshot) -> None:
    write = G.RESTART if write == "requested restart" else write
    assert write in list_operations(s)
    assert not list_operations(add_node(s)) & WRITES
    assert write in list_operations(add_node(s, PROTOCOL_VERSION))


def test_every_write_is_tested() -> None:
    assert {*WRITING} >= WRITES


def test_running_components_continue_and_an_exited_one_is_stopped() -> None:
    assert decide_actions(add_node(snapshot())) == []
    actions = decide_actions(add_node(snapshot(view(RANKS[0], exit_cause=DEATH))))
    others = [(action.name, action.operation) for action in actions if action.operation is not G.PUBLISH_PHASE]
    assert others == [(RANKS[0], ComponentOperation.STOP)]


def test_records_of_other_nodes_are_saved_and_a_begun_start_continues() -> None:
    newer = {"serve": StoredRecord(record(GroupState.STOPPING, 2), 8)}
    assert G.SAVE_RECORD in list_operations(with_cluster(add_node(snapshot()), records=newer))
    started = add_node(snapshot(*CLEAN, group=serve(record(nodes=(ME,)))))
    assert ComponentOperation.START in list_operations(started)


def test_the_node_still_publishes_its_phase() -> None:
    s = with_cluster(add_node(snapshot(*CLEAN, group=serve(record(GroupState.STOPPING)))), reports_by_group={})
    reports = [action.report for action in decide_actions(s) if action.operation is G.PUBLISH_PHASE]
    assert [report.phase for report in reports if report is not None] == [Phase.CLEAN]


def test_the_nodes_with_another_version_are_named() -> None:
    assert protocol.describe_mismatch(snapshot()) == ""
    s = add_node(snapshot(*CLEAN, group=serve(record(GroupState.STOPPING))))
    assert f"{PROTOCOL_VERSION + 1} on n1" in protocol.describe_mismatch(s)
    awaited = next(prerequisites.find_unmet(s.groups["serve"], s))
    assert awaited.startswith("n1 ")
    assert f"version {PROTOCOL_VERSION + 1}" in awaited
    # After an upgrade, the previous registration of this node may still exist.
    own = {ME: NodeRegistration("old", protocol_version=0)}
    assert protocol.find_incompatible_nodes(with_cluster(snapshot(), nodes=own)) == {}


@pytest.mark.parametrize(
    ("verb", "target", "accepted"),
    [("restart", "serve", False), ("stop", "n0", False), ("pause", "all", False), ("restart", "worker", True)],
)
def test_requests_that_need_other_nodes_are_rejected(verb: str, target: str, accepted: bool) -> None:
    s = add_node(snapshot())
    nodes = {"node_name": ME, "cluster_nodes": (ME, "n1"), "cluster": s.cluster}
    node = state.NodeState(dict(s.components), dict(s.groups), **nodes)  # type: ignore[arg-type]
    request = resolve_request(verb, target, node.create_snapshot(0.0))
    if accepted:
        assert validate_request(request).components == (target,)
        return
    with pytest.raises(RequestRejected, match="n1"):
        validate_request(request)


def test_a_node_that_left_the_cluster_file_can_be_fenced() -> None:
    """The start of the group waits for it and asks the operator to fence it."""
    layout = {"serve": GroupLayout((ME, "n1"))}
    node = create_node_state([spec(name) for name in RANKS], 0.0, ME, layout)
    node.cluster_synced = True
    node.restore_group(replace(node.groups["serve"], record=record(GroupState.STOPPING, 4, nodes=(ME, "n1", "n2"))))
    cause = Cause(Reason.OPERATOR, "fence n2")
    operator_requests.apply_request(node, "fence", "n2", cause)
    with pytest.raises(UsageError, match="n7"):
        operator_requests.apply_request(node, "fence", "n7", cause)
