"""An exception in code that only explains loses no decision, and one for a single target stops no other."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import DEATH, ME, RANKS, record, serve, snapshot, spec, view
from tests.support.node_state import create_node_state
from yrnode.explain.incidents import culprit, fault_reports, group_incident
from yrnode.model.cause import Reason
from yrnode.model.event import EventType
from yrnode.model.group import GroupOperation, GroupState
from yrnode.model.incident import Incident, NodeTime
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import RolloutState
from yrnode.node import background
from yrnode.node.decisions import decide_actions
from yrnode.node.state import NodeState
from yrnode.node.step_errors import StepErrors
from yrnode.policy.cluster import operator_requests
from yrnode.policy.components import component
from yrnode.policy.group import serving
from yrnode.policy.revisions import component_revision
from yrnode.telemetry.events import EventLog

INCIDENT = Incident("serve/2", NodeTime(ME, 1.0), (DEATH,), is_final=False)
CLEAN = [view(name, ComponentState.CLEANING, cleanup_done=True) for name in RANKS]
STOPPING = serve(record(GroupState.STOPPING, 2, incident=INCIDENT, nodes=(ME,)))
FAULTS = snapshot(*(view(name, exit_cause=DEATH) for name in ("worker", RANKS[0], "router")))


def fail(*_):
    raise ZeroDivisionError("a defect")


def decide(state):
    """Return the operations by target, and the steps that have failed."""
    node = NodeState({})
    errors = StepErrors(node)
    actions = decide_actions(state, errors.catch)
    errors.update_failures(0.0)
    return {action.name: action.operation for action in actions}, list(node.failed_tasks)


def remove_reports(state):
    return replace(state, cluster=replace(state.cluster, reports_by_group={}))


@pytest.mark.parametrize(
    ("module", "function", "state", "operation"),
    [
        (group_incident, "create_incident", FAULTS, GroupOperation.RESTART),
        (group_incident, "inherit_incident", FAULTS, GroupOperation.RESTART),
        (group_incident, "decide_close", snapshot(), None),
        (culprit, "finalize_incident", snapshot(*CLEAN, group=STOPPING), GroupOperation.START),
        (fault_reports, "list_reports", snapshot(*CLEAN, group=STOPPING), GroupOperation.START),
        (
            fault_reports,
            "list_reports",
            remove_reports(snapshot(*CLEAN, group=STOPPING)),
            GroupOperation.PUBLISH_PHASE,
        ),
    ],
)
def test_an_error_with_an_incident_loses_no_decision(monkeypatch, module, function, state, operation):
    expected, _ = decide(state)
    assert expected.get("serve") is operation
    monkeypatch.setattr(module, function, fail)
    assert decide(state) == (expected, ["incident of serve"])


def test_an_error_with_a_group_stops_no_component(monkeypatch):
    expected, _ = decide(FAULTS)
    monkeypatch.setattr(serving, "find_failure", fail)
    found, failed = decide(FAULTS)
    assert found == {target: operation for target, operation in expected.items() if target != "serve"}
    assert found["router"] is ComponentOperation.STOP
    assert failed == ["decision for serve"]


def test_an_error_with_a_component_stops_no_other_target(monkeypatch):
    expected, _ = decide(FAULTS)
    del expected["worker"]
    original = component.decide_action
    monkeypatch.setattr(component, "decide_action", lambda c, s: fail() if c.name == "worker" else original(c, s))
    assert decide(FAULTS) == (expected, ["decision for worker"])


@pytest.mark.parametrize(
    ("module", "function", "step"),
    [
        (operator_requests, "decide_request_actions", "decision for requests"),
        (component_revision, "_roll_out", "rollout of router"),
    ],
)
def test_an_error_with_requests_or_rollouts_stops_no_target(monkeypatch, module, function, step):
    state = replace(FAULTS, revisions=RevisionView(rollouts={"router": RolloutState()}))
    expected, _ = decide(state)
    monkeypatch.setattr(module, function, fail)
    assert decide(state) == (expected, [step])


@pytest.mark.parametrize("function", ["add_silent_nodes", "are_reports_obsolete"])
def test_a_record_is_followed_without_the_reports_of_faults(monkeypatch, function):
    node = create_node_state([spec(RANKS[0])], 0.0)
    node.catch = StepErrors(node).catch
    monkeypatch.setattr(fault_reports, function, fail)
    node.accept_record("serve", STOPPING.record, 1.0)
    assert node.groups["serve"].record == STOPPING.record


async def test_an_error_is_one_event_and_in_the_status_while_it_lasts():
    node = NodeState({})
    events = EventLog(None)
    background.install_tasks(background.BackgroundTasks(events, node))
    errors = StepErrors(node)
    for now in (1.0, 2.0):
        with errors.catch("warnings"):
            fail()
        errors.update_failures(now)
    (event,) = events.list_events_after(0)
    assert (event.type, event.reason) == (EventType.RECONCILE_FAILED, Reason.INTERNAL_ERROR.value)
    assert "warnings" in event.message
    failure = node.failed_tasks["warnings"]
    assert (failure.count, failure.failed_at, failure.cause.detail) == (2, 2.0, "ZeroDivisionError: a defect")
    errors.update_failures(3.0)
    assert not node.failed_tasks
