"""What one node decides about a group of three nodes, from its own state and what the others publish."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import DEATH, ME, RANKS, cluster_state, record, serve, snapshot, view
from yrnode.explain.status import readiness
from yrnode.model.action import Action
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterOperation, ClusterState, Fence, OperatorRequest, StoredRecord
from yrnode.model.facts import ComponentView, Connection, GroupView, NodeAbsence
from yrnode.model.group import GroupOperation, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.node.decisions import decide_actions
from yrnode.node.state import NodeState
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import component, phase
from yrnode.policy.group import decision, prerequisites
from yrnode.policy.group.decision import MAX_GENERATIONS_AHEAD, PROGRESS_DELAY_S

G, P, S = GroupOperation, Phase, ComponentState
NODES = (ME, "n1", "n2")
CLEAN = [view(name, S.CLEANING, cleanup_done=True, generation=0) for name in RANKS]
READY = [view(name, generation=4) for name in RANKS]


def three(state: GroupState = GroupState.RUNNING, n: int = 4, **fields: Any) -> GroupView:
    """The group on three nodes."""
    return serve(record(state, n, nodes=NODES, **fields.pop("record", {})), nodes=NODES, **fields)


def reports(n: int, *phases: Phase | None) -> dict[str, PhaseReport]:
    return {node: PhaseReport(n, p) for node, p in zip(NODES, phases, strict=True) if p is not None}


ALL_READY = reports(4, P.READY, P.READY, P.READY)


def decide(
    group: GroupView, published: dict[str, PhaseReport], *ranks: Any, stored: Any = "same", **fields: Any
) -> Action | None:
    """`stored`: the record in etcd, or None."""
    cluster = cluster_state(group, published, **fields.pop("cluster", {}))
    if stored != "same":
        cluster = replace(cluster, records={} if stored is None else {"serve": StoredRecord(stored, 8)})
    return decision.decide_action(group, snapshot(*ranks, group=group, cluster=cluster, **fields))


def test_a_group_without_problems_is_left_alone() -> None:
    assert decide(three(), ALL_READY, *READY) is None


# Records


@pytest.mark.parametrize("synced", [True, False])
@pytest.mark.parametrize(
    "new", [record(GroupState.STOPPING, 5), record(GroupState.FAILED, 4), record(GroupState.RUNNING, 4, failures=1)]
)
def test_a_newer_record_is_saved_first(new: GroupRecord, synced: bool) -> None:
    found = decide(three(), ALL_READY, *READY, stored=new, cluster_synced=synced)
    assert found is not None
    assert (found.operation, found.record) == (G.SAVE_RECORD, new)


@pytest.mark.parametrize(
    "old", [None, record(GroupState.RUNNING, 3), record(GroupState.STOPPING, 4), record(n=5 + MAX_GENERATIONS_AHEAD)]
)
def test_an_older_or_invalid_record_is_replaced_before_anything_else(old: GroupRecord | None) -> None:
    group, exited = three(), view(RANKS[0], generation=4, exit_cause=DEATH)
    found = decide(group, {}, exited, READY[1], stored=old)
    assert found is not None
    assert (found.operation, found.record) == (G.RESTORE_RECORD, group.record)
    assert decide(group, {}, exited, READY[1], stored=old, cluster_synced=False) is None
    assert decide(replace(group, write_pending=True), {}, exited, READY[1], stored=old) is None


def test_nothing_restarts_until_all_nodes_have_restored_their_records() -> None:
    exited = view(RANKS[0], generation=4, exit_cause=DEATH)
    assert decide(three(), ALL_READY, exited, READY[1], records_restored=False) is None
    assert decide(three(), ALL_READY, exited, READY[1]) is not None


def test_a_pause_delays_the_first_record_but_no_lost_one() -> None:
    first, pause = serve(decision.create_first_record(), nodes=NODES), {"all": OperatorRequest(1, paused=True)}
    assert decide(first, {}, stored=None, operator_requests=pause) is None
    found = decide(first, {}, stored=None)
    assert found is not None
    assert found.operation is G.RESTORE_RECORD
    assert decide(three(), {}, stored=None, operator_requests=pause) is not None


# Failures of other nodes


def test_a_missing_registration_is_no_failure() -> None:
    absent = {"n1": NodeAbsence(0.0)}
    assert decide(three(), reports(4, P.READY, None, P.READY), *READY, absent_nodes=absent) is None


@pytest.mark.parametrize(
    ("since", "unreachable", "ranks", "restarts"),
    [
        (89.0, {"serve"}, READY, True),
        (90.5, {"serve"}, READY, False),
        (0.0, set(), READY, False),
        # Ranks open their ports only when all are ready.
        (0.0, {"serve"}, [READY[0], view(RANKS[1], S.STARTING, generation=4)], False),
    ],
)
def test_an_unreachable_node_restarts_the_group(
    since: float, unreachable: set[str], ranks: list[Any], restarts: bool
) -> None:
    own = phase.build_report(three(), snapshot(*ranks)).phase
    absent = {"n1": NodeAbsence(since, frozenset(unreachable), Connection.REFUSED)}
    found = decide(three(), reports(4, own, None, P.READY), *ranks, absent_nodes=absent)
    assert (found is not None) is restarts
    if found is not None:
        assert (found.operation, found.cause.component, found.cause.node) == (G.RESTART, "", "n1")
        assert found.cause.reason is Reason.NODE_LOST


@pytest.mark.parametrize(("silent_since", "restarts"), [(54.0, True), (54.5, False), (99.0, False)])
def test_a_node_that_does_not_answer_is_lost_after_the_network_timeout(silent_since: float, restarts: bool) -> None:
    absent = {"n1": NodeAbsence(0.0, frozenset({"serve"}), Connection.NO_ANSWER, silent_since, 99.0)}
    found = decide(three(), reports(4, P.READY, None, P.READY), *READY, absent_nodes=absent)
    assert (found is not None) is restarts


def test_a_node_that_is_new_in_the_cluster_file_is_not_missed_before_the_next_generation() -> None:
    absent, published = {"n2": NodeAbsence(0.0, frozenset({"serve"}))}, reports(4, P.READY, P.READY, None)
    old = serve(record(GroupState.RUNNING, 4, nodes=(ME, "n1")), nodes=NODES)
    assert decide(old, published, *READY, absent_nodes=absent) is None
    assert decide(three(), published, *READY, absent_nodes=absent) is not None


@pytest.mark.parametrize("late", [P.STARTING, P.CLEAN])
def test_a_node_that_does_not_become_ready_in_time_restarts_the_group(late: Phase) -> None:
    published = reports(4, P.READY, late, P.READY)
    assert decide(three(record_read_at=31.0), published, *READY) is None
    found = decide(three(record_read_at=30.0), published, *READY)
    assert found is not None
    assert (found.cause.reason, found.cause.node) == (Reason.START_TIMEOUT, "n1")
    # An absent node may be ready.
    assert decide(three(record_read_at=0.0), reports(4, P.READY, None, P.READY), *READY) is None


@pytest.mark.parametrize(
    ("phases", "restarts"),
    [
        ({0.0: P.STARTING, 10.0: P.READY, 99.0: P.STARTING}, False),
        ({0.0: P.STARTING, 10.0: None, 99.0: P.STARTING}, False),
        ({0.0: P.READY, 30.0: P.STARTING, 99.0: P.STARTING}, True),
        ({0.0: P.CLEAN, 99.0: P.STARTING}, True),
    ],
)
def test_the_start_timeout_of_a_node_begins_with_its_phase(phases: dict[float, Phase | None], restarts: bool) -> None:
    """A new daemon may adopt ranks as starting, long after their generation has begun."""
    node = NodeState({}, {"serve": three(record_read_at=0.0)})
    for at, reported in phases.items():
        published = reports(4, P.READY, reported, P.READY)
        node.update_cluster(cluster_state(three(), published), at)
    assert (decide(node.groups["serve"], published, *READY) is not None) is restarts


@pytest.mark.parametrize("field", ["etcd_status_since", "writes_accepted_since"])
def test_a_node_gets_time_to_publish_its_phase_after_a_fault_of_etcd(field: str) -> None:
    published = reports(4, P.READY, P.STARTING, P.READY)
    assert decide(three(record_read_at=0.0), published, *READY, **{field: 99.0}) is None
    assert decide(three(record_read_at=0.0), published, *READY, **{field: 90.0}) is not None


def test_a_stop_counts_no_failure_and_waits_for_the_end_of_a_pause() -> None:
    stop = Cause(Reason.OPERATOR, "stop n0")
    group = three(should_run=False, stop_cause=stop, record={"failures": 2})
    found = decide(group, ALL_READY, *READY)
    assert found is not None
    assert found.record is not None
    assert (found.operation, found.record.failures) == (G.RESTART, 0)
    for target in ("all", "serve"):
        found = decide(group, ALL_READY, *READY, operator_requests={target: OperatorRequest(3, paused=True)})
        assert found is None or found.operation is G.PUBLISH_PHASE


def test_after_a_kill_the_other_ranks_on_both_nodes_name_only_the_incident() -> None:
    """Node n0 has the ranks 0 and 1, and node n1 the ranks 2 and 3. Rank 1 is killed."""

    def create_node(name: str, group: GroupView, ranks: list[ComponentView]) -> Snapshot:
        cluster = cluster_state(group, {})
        s = snapshot(*ranks, group=group, cluster=cluster, node_name=name)
        return replace(s, components={rank.name: rank for rank in ranks})

    group = serve(record(nodes=(ME, "n1")), nodes=(ME, "n1"))
    killed = replace(DEATH, component=RANKS[1])
    exited = [view(RANKS[0]), view(RANKS[1], exit_cause=killed)]
    restart = decide_actions(create_node(ME, group, exited))[0]
    assert restart is not None
    assert restart.record is not None
    restarting = replace(group, record=restart.record)
    for node, numbers in ((ME, (0, 1)), ("n1", (2, 3))):
        for number in numbers:
            name = f"rank/serve/{number}"
            rank = view(RANKS[0], generation=1)
            rank = replace(rank, spec=replace(rank.spec, name=name))
            action = component.decide_action(rank, create_node(node, restarting, [rank]))
            assert action is not None
            stopping = replace(rank, state=S.STOPPING, cause=action.cause, stop_cause=action.cause)
            cause = readiness.get_current_cause(stopping, create_node(node, restarting, [stopping]))
            assert cause is not None
            assert cause == (restart.cause if number == 1 else Cause(Reason.GROUP, "group restart (serve/2)"))


# Start


def test_a_group_starts_when_every_node_is_clean() -> None:
    group = three(GroupState.STOPPING)
    found = decide(group, reports(4, P.CLEAN, P.CLEAN, P.CLEAN), *CLEAN)
    assert found is not None
    assert (found.operation, found.record) == (
        G.START,
        replace(group.record, state=GroupState.RUNNING, started_at=100.0),
    )


@pytest.mark.parametrize(
    ("report", "line"),
    [
        (None, "n1 (absent)"),
        (PhaseReport(3, P.CLEAN), "n1 (has not reported for generation 4)"),
        (PhaseReport(4, P.STOPPING, detail="worker (starting)"), "n1 (worker (starting))"),
        (PhaseReport(4, P.STOPPED, detail="stop n1"), "n1 (stopped: stop n1)"),
        (PhaseReport(4, P.CLEAN, "other"), "n1 (has not reported for generation 4)"),
    ],
)
def test_the_start_waits_for_a_node_that_is_not_clean(report: PhaseReport | None, line: str) -> None:
    group = three(GroupState.STOPPING)
    published = reports(4, P.CLEAN, None, P.CLEAN) | ({"n1": report} if report else {})
    assert decide(group, published, *CLEAN) is None
    s = snapshot(*CLEAN, group=group, cluster=cluster_state(group, published))
    assert list(prerequisites.find_unmet(group, s)) == [line]
    # A fenced node has no processes, but its rank is still needed.
    fenced = replace(s, cluster=replace(s.cluster, fences={"n1": Fence("op")}))
    assert list(prerequisites.find_unmet(group, fenced)) == [line]


def test_a_node_that_left_the_cluster_file_must_be_clean_or_fenced() -> None:
    group = serve(record(GroupState.STOPPING, 4, nodes=NODES), nodes=(ME, "n1"))
    published = {ME: PhaseReport(4, P.CLEAN), "n1": PhaseReport(4, P.CLEAN)}
    assert decide(group, published, *CLEAN) is None
    s = snapshot(*CLEAN, group=group, cluster=cluster_state(group, published))
    assert "yrnode fence n2 --confirm-off" in next(prerequisites.find_unmet(group, s))
    found = decide(group, published, *CLEAN, cluster={"fences": {"n2": Fence("op", mod_revision=5)}})
    assert found is not None
    assert found.record is not None
    assert found.record.nodes == (ME, "n1")


def test_a_rank_starts_once_and_only_where_its_node_was_clean() -> None:
    def starts(group: GroupView, rank: Any = CLEAN[0]) -> bool:
        action = component.decide_action(rank, snapshot(rank, group=group))
        return action is not None and action.operation is ComponentOperation.START

    assert starts(three())
    assert not starts(three(GroupState.STOPPING))
    assert not starts(three(clean_generation=3))
    assert not starts(three(), replace(CLEAN[0], generation=4))


def test_an_older_record_stops_no_rank_of_a_later_generation() -> None:
    later = view(RANKS[0], generation=5)
    for state in GroupState:
        assert component.decide_action(later, snapshot(later, group=three(state))) is None


# Phases


@pytest.mark.parametrize(
    ("ranks", "state", "expected"),
    [
        (READY, GroupState.RUNNING, P.READY),
        ([READY[0], view(RANKS[1], S.STARTING, generation=4)], GroupState.RUNNING, P.STARTING),
        ([READY[0], view(RANKS[1], S.STOPPED, generation=4)], GroupState.RUNNING, P.STARTING),
        (READY, GroupState.STOPPING, P.STOPPING),
        (CLEAN, GroupState.STOPPING, P.CLEAN),
        ([CLEAN[0], replace(CLEAN[1], cleanup_done=False)], GroupState.STOPPING, P.STOPPING),
        ([CLEAN[0], view(RANKS[1], S.STOPPED)], GroupState.STOPPING, P.STOPPING),
        ([view(name, S.FAILED) for name in RANKS], GroupState.FAILED, P.FAILED),
    ],
)
def test_the_phase_that_a_node_publishes(ranks: list[Any], state: GroupState, expected: Phase) -> None:
    group = three(state)
    assert phase.build_report(group, snapshot(*ranks, group=group)) == PhaseReport(4, expected)
    if ranks[1].state is not S.STOPPED:
        found = decide(replace(group, record_read_at=100.0 - PROGRESS_DELAY_S), {}, *ranks)
        assert found is not None
        assert (found.operation, found.report) == (G.PUBLISH_PHASE, PhaseReport(4, expected))
        # No node waits for these two, so they are published only if they last.
        assert (decide(group, {}, *ranks) is None) == (expected in (P.STOPPING, P.STARTING))


def test_a_stopped_node_is_never_clean() -> None:
    group = three(GroupState.STOPPING, should_run=False, stop_cause=Cause(Reason.OPERATOR, "stop n0"))
    assert phase.build_report(group, snapshot(*READY, group=group)).phase is P.STOPPING
    assert phase.build_report(group, snapshot(*CLEAN, group=group)) == PhaseReport(4, P.STOPPED, detail="stop n0")


@pytest.mark.parametrize(
    ("phases", "before", "after"),
    [
        ((P.READY, P.READY, P.READY), None, 100.0),
        ((P.READY, P.READY, P.READY), 40.0, 40.0),
        # An absent node changes nothing.
        ((P.READY, None, P.READY), 40.0, 40.0),
        ((P.READY, None, P.READY), None, None),
        ((P.READY, P.STARTING, P.READY), 40.0, None),
    ],
)
def test_since_when_all_nodes_are_ready(phases: tuple[Any, ...], before: float | None, after: float | None) -> None:
    group = three(ready_since=before)
    assert phase.get_ready_since(group, cluster_state(group, reports(4, *phases)), 100.0) == after


@pytest.mark.parametrize(
    ("phases", "synced", "unready"),
    [
        ((P.READY, P.READY, P.READY), True, ""),
        # A test request would make the remaining ranks fail.
        ((P.READY, None, P.READY), True, "n1 "),
        ((P.READY, P.STARTING, None), True, "n1, n2 "),
        ((P.READY, P.READY, P.READY), False, "the phases of the other nodes "),
    ],
)
def test_which_other_nodes_are_not_known_to_be_ready(phases: tuple[Any, ...], synced: bool, unready: str) -> None:
    group = three()
    found = phase.describe_other_unready_nodes(group, cluster_state(group, reports(4, *phases)), synced, ME)
    assert found.startswith(unready)
    assert bool(found) is bool(unready)
    alone = replace(group, nodes=(ME,))
    assert phase.describe_other_unready_nodes(alone, cluster_state(alone, {}), False, ME) == ""


# Operator requests and fences


def decide_requests(**fields: Any) -> dict[str, ClusterOperation]:
    actions = operator_requests.decide_request_actions(snapshot(*READY, group=three(), **fields))
    return {action.name: action.operation for action in actions}


def cluster(**fields: Any) -> ClusterState:
    return cluster_state(three(), ALL_READY, **fields)


def test_the_later_request_counts_wherever_it_is() -> None:
    accept, publish = {"serve": ClusterOperation.ACCEPT_REQUEST}, {"serve": ClusterOperation.PUBLISH_REQUEST}
    one, two = {"serve": OperatorRequest(1, should_run=False)}, {"serve": OperatorRequest(2)}
    assert decide_requests(cluster=cluster(operator_requests=two), operator_requests=one) == accept
    assert decide_requests(cluster=cluster(operator_requests=one), operator_requests=two) == publish
    assert decide_requests(cluster=cluster(), operator_requests=two) == publish
    assert decide_requests(cluster=cluster(), operator_requests=two, pending_writes=frozenset({"serve"})) == {}
    assert decide_requests(cluster=cluster(), operator_requests=two, cluster_synced=False) == {}
    # Of two requests with the same number, the one in etcd counts.
    other = {"serve": replace(two["serve"], reason="other")}
    assert decide_requests(cluster=cluster(operator_requests=other), operator_requests=two) == accept
    assert decide_requests(cluster=cluster(operator_requests=two), operator_requests=two) == {}


def test_a_request_is_accepted_before_anything_else() -> None:
    exited = view(RANKS[0], generation=4, exit_cause=DEATH)
    stored = cluster(operator_requests={"serve": OperatorRequest(1, should_run=False)})
    s = snapshot(exited, READY[1], group=three(), cluster=stored)
    assert [action.operation for action in decide_actions(s)] == [ClusterOperation.ACCEPT_REQUEST]


def test_a_node_removes_its_fence_when_no_earlier_generation_runs_on_it() -> None:
    fenced = cluster(fences={ME: Fence("op", mod_revision=5)})
    assert decide_requests(cluster=fenced) == {ME: ClusterOperation.REMOVE_FENCE}
    assert decide_requests(cluster=fenced, records_restored=False) == {}
    old = snapshot(view(RANKS[0], generation=3), READY[1], group=three(), cluster=fenced)
    assert operator_requests.decide_request_actions(old) == []
    newer = replace(fenced, records={"serve": StoredRecord(record(GroupState.STOPPING, 5), 9)})
    assert decide_requests(cluster=newer) == {}
    assert decide_requests(cluster=cluster(fences={"n1": Fence("op")})) == {}
