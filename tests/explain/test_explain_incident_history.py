"""The events that are the history of incidents, also across a restart of the daemon and a change of the clock."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.policy.incident_snapshots import NO_ETCD, add_health, cluster, fault, incident, lose, starting, stopping
from tests.policy.snapshots import ME, record, view
from yrnode.api.incidents import list_incidents
from yrnode.api.timestamps import WallClock
from yrnode.explain.incidents import history
from yrnode.model.cause import Reason
from yrnode.model.event import Event, EventType
from yrnode.model.incident import ComponentIncident, IncidentSummary
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.node.reporting.incident_tracker import IncidentTracker
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

KILL = fault("n1", reason=Reason.KILLED)
OPEN, OVER = cluster(starting(KILL)), cluster(record(n=2), now=130.0)
CRASH = fault(ME, component="worker")
WORKER_DOWN = cluster(None, view("worker", ComponentState.STOPPING, last_fault=CRASH, stop_cause=CRASH.cause))


def run_daemon(events: EventLog, *snapshots: Snapshot) -> list[str]:
    """Let a new tracker follow the snapshots. Return all events so far."""
    state = NodeState({}, node_name=ME)
    tracker = IncidentTracker(state, events)
    for s in snapshots:
        tracker.update_incidents(
            replace(s, component_incidents=state.component_incidents, converted_times=state.converted_times)
        )
    events.flush()
    return [f"{e.target} {e.type.value.removeprefix('incident-')}" for e in events.list_events_after(0)]


def list_history(events: EventLog) -> list[tuple[str, str, float]]:
    found = list_incidents(OVER, events.list_events_after(0), WallClock(0.0, 0.0))
    return [(one["name"], one["state"], one["duration_s"]) for one in found]


def test_only_changes_are_events() -> None:
    found = run_daemon(EventLog(None), cluster(), cluster(stopping(fault(ME))), OPEN, OPEN, OVER, OVER)
    assert found == ["serve/2 opened", "serve/2 corrected", "serve/2 closed"]


@pytest.mark.parametrize(
    ("name", "before", "after"),
    [("serve/2", OPEN, OPEN), ("n0/1", WORKER_DOWN, cluster(None, view("worker", ComponentState.STARTING)))],
)
def test_a_new_daemon_continues_an_incident(name: str, before: Snapshot, after: Snapshot, tmp_path: Path) -> None:
    run_daemon(EventLog(tmp_path / "events"), before)
    events = EventLog(tmp_path / "events")
    assert run_daemon(events, after, OVER) == [f"{name} opened", f"{name} closed"]
    assert list_history(events) == [(name, "closed", 42)]


@pytest.mark.parametrize("moved_s", [-3600.0, 3600.0])
def test_setting_the_clock_changes_no_duration(moved_s: float) -> None:
    events = EventLog(None)
    run_daemon(events, OPEN, *(replace(s, wall_offset_s=moved_s, clock_offsets={}) for s in (OPEN, OVER)))
    assert list_history(events) == [("serve/2", "closed", 42)]


@pytest.mark.parametrize("unreadable", [cluster(**NO_ETCD), lose(cluster(), "n1")])
def test_an_incident_of_another_node_is_not_closed_while_it_cannot_be_read(unreadable: Snapshot) -> None:
    events, worker = EventLog(None), ComponentIncident("worker", incident(KILL, "n1/7"))
    run_daemon(events, add_health(cluster(), "n1", incidents=(worker,)), unreadable)
    assert [row for row in list_history(events) if not row[0].startswith("n1/lost-")] == [("n1/7", "unknown", 12)]


def test_the_history_is_newest_first_and_has_no_merged_incident() -> None:
    events, host = EventLog(None), fault("n1", reason=Reason.HOST_KILLED, component="")
    worker = (ComponentIncident("worker", incident(host, "n1/7")),)
    alone, both = (add_health(s, "n1", incidents=worker) for s in (cluster(), cluster(starting(host))))
    assert "n1/7 merged" in run_daemon(events, WORKER_DOWN, alone, both, alone, OVER)
    assert [name for name, _, _ in list_history(events)] == ["serve/2", "n0/1"]


def test_a_timeline_has_the_faults_of_the_minute_before_and_no_routine() -> None:
    rows = [
        (20, EventType.CHECK_FAILED, None),
        (50, EventType.CHECK_FAILED, None),
        (60, EventType.STOPPED, None),
        (90, EventType.INCIDENT_OPENED, IncidentSummary(incident(KILL), (), 2.0)),
        (91, EventType.STOPPED, None),
        (92, EventType.CLEANING, None),
        (98, EventType.INCIDENT_CLOSED, IncidentSummary(incident(KILL), (), 10.0)),
        (99, EventType.CHECK_FAILED, None),
    ]
    events = [Event(at, at, "serve/2", kind, "", "", incident=summary) for at, kind, summary in rows]
    assert [event.at for event in history.build_timeline("serve/2", events)] == [50, 90, 91, 98]
    assert history.build_timeline("serve/3", events) == []
