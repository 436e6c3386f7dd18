"""Requests, readiness and metrics of node a, while `blue` serves without its rank on a or on b."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from yrnode.api.status import list_unready_reasons
from yrnode.features.drill.fault_injector import describe_drill_impact
from yrnode.features.read_ahead.weight_uses import list_weight_uses
from yrnode.model.cause import Cause, Reason
from yrnode.model.engine_recovery import EngineRecovery, RankLoss
from yrnode.model.errors import RequestRejected
from yrnode.model.group import GroupOperation, GroupState
from yrnode.model.incident import NodeTime
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import END
from yrnode.node.operator.operator_requests import apply_request, describe_impact
from yrnode.node.runner.start_times import StartTimeHistory
from yrnode.policy.cluster.operator_requests import choose_draining_node
from yrnode.policy.group.decision import decide_action
from yrnode.policy.operator.impact import validate_request
from yrnode.policy.operator.verbs import resolve_request
from yrnode.policy.ranks.standby import may_start_standby
from yrnode.policy.revisions.rollout_plan import find_rejection, plan_rollout
from yrnode.telemetry.metrics import Metrics

RANKS = {"a": "rank/blue/0", "b": "rank/blue/1"}
REQUEST, DEATH = Cause(Reason.OPERATOR, "requested"), Cause(Reason.KILLED, "was killed")


def without(node: str, stopped: str = "", edits: Edits | None = None, both: Edits | None = None) -> TwoRevisions:
    c = TwoRevisions(edits or {"groups.blue.args.max-num-seqs": 8}, both)
    group, loss = c.state.groups["blue"], RankLoss((RANKS[node],), DEATH, NodeTime(node, 0.0))
    record = replace(group.record, recovery=EngineRecovery(3, 1, 1, (loss,), 1, (node,)))
    c.state.restore_group(replace(group, record=record))
    c.state.cluster = c.state.cluster.with_record("blue", record, 2)
    if node == "a":
        c.change(RANKS[node], state=ComponentState.STOPPED)
    if stopped:
        apply_request(c.state, "stop", stopped, REQUEST)
    return c


@pytest.mark.parametrize(
    ("node", "stopped", "command", "expected"),
    [
        ("b", "", "stop b", {"components": [], "groups": []}),
        ("b", "", "stop a", {"components": [RANKS["a"]], "groups": ["blue"]}),
        ("a", "", "stop local", {"groups": []}),
        ("a", "", "stop blue", {"groups": ["blue"], "applies_without_components": True}),
        ("a", "a", "start a", {"components": [], "groups": [], "obstacles": []}),
        ("a", "", "start blue", {"components": []}),
        ("b", "", "start blue", {"obstacles": ["blue continues without rank/blue/1; run: yrnode restart blue"]}),
        ("a", "blue", "start blue", {"components": [RANKS["a"]], "obstacles": []}),
        ("a", "a", "restart blue", {"components": [RANKS["a"]], "obstacles": []}),
        ("b", "b", "restart router", {"components": ["router"]}),
    ],
)
def test_impact(node: str, stopped: str, command: str, expected: dict[str, Any]) -> None:
    state, (verb, target) = without(node, stopped).state, command.split()
    request = resolve_request(verb, target, state.create_snapshot(0.0))
    impact = describe_impact(request, validate_request(request), accepted=False)
    assert {key: impact[key] for key in expected} == expected


@pytest.mark.parametrize("target", ["local", "all", "blue"])
def test_the_start_of_the_repaired_node_does_not_restart_the_group(target: str) -> None:
    state = without("a", stopped="local").state
    apply_request(state, "start", target, REQUEST)
    assert (state.groups["blue"].should_run, state.groups["blue"].restart_request) == (True, None)


@pytest.mark.parametrize(("stopped", "advice"), [("b", "yrnode start b"), ("", "start yrnode there")])
def test_no_request_restarts_a_group_that_could_not_start_again(stopped: str, advice: str) -> None:
    c = without("b", stopped)
    if not stopped:
        c.remove_node("b")
    with pytest.raises(RequestRejected, match=advice):
        validate_request(resolve_request("restart", "blue", c.state.create_snapshot(0.0)))
    with pytest.raises(RequestRejected, match=advice):
        describe_drill_impact(c.state, "kill", RANKS["a"], accepted=False)
    s = c.create_snapshot()
    assert advice in find_rejection(plan_rollout("blue", s), s)


def test_a_rollout_may_remove_the_stopped_node() -> None:
    s = without("b", "b", {"groups.blue.ranks.b": None}).create_snapshot()
    assert find_rejection(plan_rollout("blue", s), s) == ""


def test_a_remaining_node_times_the_drain() -> None:
    s = without("a").create_snapshot()
    assert choose_draining_node(s.groups["blue"], "a", s) == "b"


@pytest.mark.parametrize(
    ("router", "reasons"), [("a", {}), ("c", {"blue": "blue continues without its ranks on this node"})]
)
def test_a_node_without_ranks_stays_ready_if_it_has_the_router(router: str, reasons: list[str]) -> None:
    assert list_unready_reasons(without("a", both={"router.node": router}).create_snapshot()) == reasons


def test_a_lost_rank_is_not_about_to_start() -> None:
    s = without("a", both={"groups.blue.standby": True, "groups.blue.model": "/m"}).create_snapshot()
    assert may_start_standby(RANKS["a"], s)
    assert [use.due_starts for use in list_weight_uses(s).values()] == [frozenset()]


def test_the_end_of_a_recovery_is_not_the_end_of_a_start(tmp_path: Path) -> None:
    s = without("b").create_snapshot()
    groups = {"blue": replace(s.groups["blue"], record_read_at=END, ready_since=END + 3600)}
    assert StartTimeHistory(tmp_path / "times").update_times(replace(s, groups=groups)).groups == {}


def test_metrics() -> None:
    page = Metrics("a", "1", without("b").create_snapshot).render().decode()
    for name in ("group_lost_ranks", "engine_recoveries_total"):
        assert f'yrnode_{name}{{group="blue",node="a"}} 1' in page


@pytest.mark.parametrize(
    ("state", "fields", "operation"),
    [
        (GroupState.RUNNING, {}, GroupOperation.SAVE_RECORD),
        (GroupState.RUNNING, {"step": END - 1}, GroupOperation.RESTORE_RECORD),
        (GroupState.RUNNING, {"count": END - 1}, GroupOperation.RESTORE_RECORD),
        (GroupState.RUNNING, {"vacated_nodes": ("a", "b")}, GroupOperation.RESTORE_RECORD),
        (GroupState.STOPPING, {}, GroupOperation.RESTORE_RECORD),
    ],
)
def test_an_impossible_record_is_replaced(
    state: GroupState, fields: dict[str, Any], operation: GroupOperation
) -> None:
    s = without("b").create_snapshot()
    group = s.groups["blue"]
    record = replace(group.record, generation=2, state=state, recovery=replace(group.record.recovery, **fields))
    action = decide_action(group, replace(s, cluster=s.cluster.with_record("blue", record, 3)))
    assert action is not None
    assert action.operation is operation
