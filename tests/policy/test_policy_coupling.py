"""Groups that restart together: which, when, and because of which component."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.policy.snapshots import RANKS, cluster_state, record, serve, snapshot, spec, view
from tests.support.node_state import create_node_state
from yrnode.model.action import Action
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorRequest, StoredRecord
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupOperation, GroupRecord, GroupState
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RestartSettings
from yrnode.model.snapshot import Snapshot
from yrnode.node.decisions import decide_actions
from yrnode.policy.group import coupling
from yrnode.policy.operator.impact import compute_impact
from yrnode.policy.operator.verbs import resolve_request

DEATH = Cause(Reason.EXITED, "was killed by SIGKILL", "", RANKS[0])


def create_failed_group(other: GroupRecord | None, **fields: object) -> tuple[GroupView, Snapshot]:
    """A rank of `serve` was killed. `other`: the record of the coupled group `decode`."""
    group = replace(serve(record(n=3, failures=1)), coupled_groups=("decode",), started_generation=3)
    killed = view(RANKS[0], ComponentState.STOPPING, generation=3, stop_cause=DEATH)
    s = snapshot(killed, view(RANKS[1], generation=3), group=group)
    stored = {} if other is None else {"decode": StoredRecord(other, 7)}
    s = replace(s, cluster=replace(s.cluster, records={**s.cluster.records, **stored}), **fields)  # type: ignore[arg-type]
    return group, s


def decide(group: GroupView, s: Snapshot) -> Action:
    (action,) = (action for action in decide_actions(s) if action.name == group.name)
    return action


@pytest.mark.parametrize("state", GroupState)
@pytest.mark.parametrize("has_record", [True, False])
def test_only_a_running_group_restarts_with_another_one(state: GroupState, has_record: bool) -> None:
    other = record(state, 8, failures=2, nodes=("n5",), backoff_s=9.0)
    action = decide(*create_failed_group(other if has_record else None))
    assert action.record is not None
    assert (action.operation, action.record.generation, action.record.failures) == (GroupOperation.RESTART, 4, 2)
    if not has_record or state is not GroupState.RUNNING:
        assert action.coupled_records == {}
        return
    (coupled,) = action.coupled_records.values()
    assert (coupled.generation, coupled.state, coupled.failures) == (9, GroupState.STOPPING, 2)
    assert (coupled.nodes, coupled.backoff_s) == (("n5",), 0.0)
    assert coupled.cause == Cause(Reason.COUPLED, "restarts with serve (serve/4)")
    assert coupled.incident == action.record.incident
    assert not coupled.cause.is_failure, "the coupled group has not failed"


@pytest.mark.parametrize("request_", [OperatorRequest(1, paused=True), OperatorRequest(1, should_run=False)])
def test_a_paused_or_stopped_group_does_not_restart_with_another_one(request_: OperatorRequest) -> None:
    requests = {"decode": request_}
    group, s = create_failed_group(record(n=8), operator_requests=requests)
    action = decide(group, replace(s, cluster=replace(s.cluster, operator_requests=requests)))
    assert (action.operation, action.coupled_records) == (GroupOperation.RESTART, {})


def test_the_next_generation_follows_the_newer_record() -> None:
    """etcd was restored from a backup, and this node has not restored its own record yet."""
    group, s = create_failed_group(record(n=8))
    decode = replace(serve(record(n=11)), name="decode", members=())
    action = decide(group, replace(s, groups={**s.groups, "decode": decode}))
    assert action.coupled_records["decode"].generation == 12


def test_a_group_fails_alone() -> None:
    group, s = create_failed_group(record(n=8), settings=RestartSettings(restart_limit=2))
    group = replace(group, record=replace(group.record, failures=2))
    s = replace(s, groups={"serve": group}, cluster=s.cluster.with_record("serve", group.record, 1))
    action = decide(group, s)
    assert (action.operation, action.coupled_records) == (GroupOperation.FAIL, {})


@given(st.dictionaries(st.sampled_from("abcdef"), st.lists(st.sampled_from("abcdef"), max_size=3).map(tuple)))
def test_coupling_is_symmetric_and_transitive(restart_with: dict[str, tuple[str, ...]]) -> None:
    coupled = coupling.resolve_coupled_groups(restart_with)
    for name, others in coupled.items():
        assert name not in others
        for other in others:
            assert set(coupled[other]) | {other} == set(others) | {name}
    for name, others in restart_with.items():
        assert {other for other in others if other in restart_with and other != name} <= set(coupled[name])


def test_a_group_that_an_operator_stops_restarts_no_other() -> None:
    """Its next start does. But if only a node is stopped, the group restarts without it, and the others too."""
    stop, requests = Cause(Reason.OPERATOR, "stop serve"), {"serve": OperatorRequest(1, should_run=False)}
    group, s = create_failed_group(record(n=8), operator_requests=requests)
    group = replace(group, should_run=False, stop_cause=stop)
    s = replace(s, groups={"serve": group}, cluster=replace(s.cluster, operator_requests=requests))
    action = decide(group, s)
    assert (action.operation, action.cause, action.coupled_records) == (GroupOperation.RESTART, stop, {})
    action = decide(group, replace(s, operator_requests={}, cluster=replace(s.cluster, operator_requests={})))
    assert (action.operation, set(action.coupled_records)) == (GroupOperation.RESTART, {"decode"})


def test_no_member_starts_while_its_group_restarts_with_another_one() -> None:
    _, s = create_failed_group(record(n=8, nodes=("n0",)))
    rank = view("rank/serve/1", ComponentState.CLEANING, generation=7, cleanup_done=True)
    rank = replace(rank, spec=replace(rank.spec, name="rank/decode/0", group="decode"))
    decode = replace(serve(record(n=8, nodes=("n0",))), name="decode", members=(rank.name,))
    s = replace(s, groups={**s.groups, "decode": decode}, components={**s.components, rank.name: rank})
    operations = {action.name: action.operation for action in decide_actions(s)}
    assert operations["serve"] is GroupOperation.RESTART
    assert rank.name not in operations
    alone = decide_actions(replace(s, groups={"decode": decode}, components={rank.name: rank}))
    assert [action.operation for action in alone if action.name == rank.name] == [ComponentOperation.START]


@pytest.mark.parametrize(
    ("verb", "target", "should_run", "coupled"),
    [
        ("restart", "serve", True, ("decode",)),
        # A stopped group restarts the others when it starts again.
        ("stop", "serve", True, ()),
        ("start", "serve", False, ("decode",)),
        ("start", "serve", True, ()),
        # If a node stops, its groups restart without it.
        ("stop", "n0", True, ("decode",)),
        ("start", "n0", False, ()),
        ("stop", "local", True, ("decode",)),
        ("restart", "local", True, ("decode",)),
    ],
)
def test_the_impact_of_a_request_includes_coupled_groups(
    verb: str, target: str, should_run: bool, coupled: tuple[str, ...]
) -> None:
    layout = {"serve": GroupLayout(("n0",), coupled_groups=("decode",))}
    node = create_node_state([spec(name) for name in RANKS], 0.0, "n0", layout)
    node.restore_group(replace(node.groups["serve"], record=record(n=3), should_run=should_run))
    node.cluster = cluster_state(node.groups["serve"], {}).with_record("decode", record(n=5), 8)
    assert compute_impact(resolve_request(verb, target, node.create_snapshot(0.0))).coupled_groups == coupled
    node.cluster = node.cluster.with_record("decode", record(GroupState.STOPPING, 5), 9)
    request = resolve_request(verb, target, node.create_snapshot(0.0))
    assert compute_impact(request).coupled_groups == (), "it is restarting already"
