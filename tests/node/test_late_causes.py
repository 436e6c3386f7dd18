"""A cause whose search outlasts the restart still reaches its incident."""

import asyncio
import os
import signal
import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.node.test_component_errors import component  # noqa: F401
from tests.policy.snapshots import ME, RANKS, record, serve, snapshot, view
from tests.support.waiting import until
from yrnode.explain.incidents import group_actions, history
from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.incident import Affected, FaultReport, Incident, IncidentSummary, LateFault, NodeTime
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.node.runner import cause_search
from yrnode.policy.components import phase
from yrnode.process.instance_output import format_header, read_blocks_backwards
from yrnode.telemetry.events import EventLog

pytestmark = pytest.mark.virtual_time

EXITED = Cause(Reason.EXITED, "exited with code 1", "", RANKS[0], ME)
EXPLAINED = replace(EXITED, detail="error code:507015", error="device")
OTHER = replace(EXITED, component=RANKS[1])
KILLED = replace(OTHER, reason=Reason.KILLED)


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_slow_search_delays_nothing_for_long_and_is_not_dropped(component, monkeypatch, is_stopped):  # noqa: F811
    answers = threading.Event()
    monkeypatch.setattr(cause_search, "DECISION_WAIT_S", 0.01)
    monkeypatch.setattr(cause_search, "explain_exit", lambda _: answers.wait(60) and EXPLAINED)
    await component.run()
    os.kill(component.view.pid, signal.SIGKILL)
    await until(lambda: component.view.exit_cause and component.runner.explaining_exit is None)
    if is_stopped:
        stop = ComponentAction(ComponentOperation.STOP, "router", component.view.exit_cause)
        component.state.apply_action(stop, 1.0)
        await component.stop()
    answers.set()
    await until(lambda: component.view.exit_cause.detail == EXPLAINED.detail)
    if is_stopped:
        assert component.view.last_fault.cause.detail == component.view.last_failure.cause.detail == EXPLAINED.detail
        assert component.state.late_faults["router"].report == component.view.last_fault


@pytest.mark.parametrize(
    ("name", "culprit", "is_corrected"),
    [
        ("serve/2", EXITED, True),
        ("serve/2", OTHER, True),
        ("serve/2", KILLED, False),
        ("serve/2", EXPLAINED, False),
        ("serve/3", EXITED, False),
    ],
)
def test_a_late_cause_corrects_the_record(name, culprit, is_corrected):
    group = serve(record(incident=Incident(name, NodeTime(), (culprit,))))
    late = {RANKS[0]: LateFault(FaultReport(EXPLAINED, NodeTime()), "serve/2")}
    action = group_actions.decide_action(
        group, snapshot(view(RANKS[0], ComponentState.STARTING), group=group, late_faults=late)
    )
    assert (action and action.record.incident.culprits) == ((EXPLAINED,) if is_corrected else None)


def test_a_correction_does_not_reopen_a_closed_incident():
    log = EventLog(None)
    for kind, culprit in (("opened", EXITED), ("closed", EXITED), ("corrected", EXPLAINED)):
        summary = IncidentSummary(Incident("serve/2", NodeTime(), (culprit,)), (Affected("serve"),))
        log.emit("serve/2", EventType(f"incident-{kind}"), culprit, incident=summary)
    events = log.list_events_after(0)
    assert not history.list_unclosed(events)
    assert history.find_last_events(events)["serve/2"].incident.incident.culprits == (EXPLAINED,)
    assert history.build_timeline("serve/2", events) == list(events)


@pytest.mark.parametrize("count", [1, 400_000])
def test_a_late_search_skips_the_next_instance(tmp_path, count):
    log = tmp_path / "log"
    log.write_bytes(format_header("r", "i1", 1) + b"old\n" * count + format_header("r", "i2", 2) + b"new\n")
    assert "".join(read_blocks_backwards(log, "i1")).split() == ["old"] * count
    assert "".join(read_blocks_backwards(log, "i2")).split() == ["new"]


@pytest.mark.parametrize(
    "line", ["--- yrnode: disk full, 9 bytes dropped", "'--- yrnode: r instance i generation 2'"]
)
def test_only_a_header_ends_the_output_of_an_instance(tmp_path, line):
    log = tmp_path / "log"
    log.write_bytes(format_header("r", "i1", 1) + f"{line}\nRuntimeError: x\n".encode())
    assert "RuntimeError: x" in "".join(read_blocks_backwards(log, "i1"))


async def test_a_search_that_outlasts_the_stop_is_published_until_it_ends(monkeypatch):
    monkeypatch.setattr(cause_search, "RESTART_WAIT_S", 0.01)
    monkeypatch.setattr(cause_search, "CORRECTION_S", 0.01)
    facts = snapshot(*(view(name, ComponentState.STOPPED) for name in RANKS), group=serve(record()))
    state = Mock(components=facts.components, late_searches=frozenset(), create_snapshot=lambda _: facts)
    has_ended = asyncio.Event()

    def is_published():
        present = replace(facts, late_searches=state.late_searches)
        return phase.build_report(present.groups["serve"], present).searches_logs

    search = cause_search.CauseSearch(RANKS[0], Mock(), state)
    await search.wait_for_fault(asyncio.create_task(has_ended.wait()))
    assert is_published()
    has_ended.set()
    await until(lambda: not is_published())
