"""What nodes report about a fault, which culprit follows from that, and when an incident begins and ends."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.incident_snapshots import (
    NO_ETCD,
    NODES,
    add_group,
    add_health,
    add_router,
    change_cluster,
    change_group,
    cluster,
    fault,
    get_status,
    incident,
    lose,
    starting,
    stopping,
)
from tests.policy.snapshots import ME, RANKS, view
from yrnode.explain.incidents import fault_reports, group_incident
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Connection
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.incident import ComponentIncident, FaultReport, NodeTime
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.node.decisions import decide_actions

R = Reason
VICTIM, KILL = fault(ME), fault("n1", 88.2, R.KILLED, signal=9)
REBOOT = replace(fault("n1", 99, R.NODE_LOST, component=""), uncertainty_s=fault_reports.UNKNOWN_TIME_S)
TIMEOUT = fault(ME, 70, R.HUNG, is_symptom=True)
REQUEST, GROUP_STOP = Cause(R.OPERATOR, "requested"), Cause(R.GROUP, "group restart")


def reported(*ended: FaultReport, **fields: Any) -> Snapshot:
    return cluster(stopping(ended[0]), ended=ended, **fields)


CULPRITS = {
    "no report yet": (cluster(stopping(VICTIM)), "certain: exited n0"),
    "the first exit": (reported(VICTIM, fault("n1", 87.4)), "certain: exited n1"),
    "simultaneous exits": (reported(VICTIM, fault("n1", 87.6), fault("n2", 90)), "ambiguous: exited n0, exited n1"),
    "a clock is ahead": (reported(VICTIM, fault("n1", 90), clock_offsets={"n1": 3.0}), "certain: exited n1"),
    "a clock is behind": (reported(VICTIM, fault("n1", 86), clock_offsets={"n1": -3.0}), "certain: exited n0"),
    "an unknown clock": (reported(VICTIM, fault("n1", 80), clock_offsets={}), "ambiguous: exited n0, exited n1"),
    "a kill and an exit": (reported(VICTIM, KILL), "certain: killed n1"),
    "a kill after an exit": (reported(fault(ME, 80), KILL), "certain: exited n0"),
    "two kills": (reported(KILL, fault("n2", 88, R.KILLED)), "certain: killed n1, killed n2"),
    "a symptom before an exit": (reported(TIMEOUT, fault("n2")), "certain: exited n2"),
    "only a symptom": (reported(TIMEOUT), "unknown: hung n0"),
    "power loss": (lose(reported(VICTIM), "n1"), "probable: node-lost n1"),
    "the reboot confirms it": (reported(VICTIM, REBOOT), "certain: node-lost n1"),
    "a loss after an exit": (lose(reported(fault(ME, 80)), "n1"), "certain: exited n0"),
    "all processes are gone": (lose(reported(VICTIM), "n1", Connection.REFUSED), "probable: host-killed n1"),
    "only a daemon is away": (lose(reported(VICTIM), "n1", Connection.ACCEPTED), "certain: exited n0"),
    "its ranks end later": (
        lose(reported(VICTIM), "n1", Connection.REFUSED, has_answered=True),
        "certain: exited n0",
    ),
    "final after the start": (cluster(starting(VICTIM), ended=(KILL,)), "certain: exited n0"),
    "no record without etcd": (cluster(ended=(VICTIM,), **NO_ETCD), "unknown: exited n0"),
}


@pytest.mark.parametrize(("s", "expected"), CULPRITS.values(), ids=CULPRITS)
def test_the_culprit(s: Snapshot, expected: str) -> None:
    (found,) = get_status(s)["incidents"]
    culprits = ", ".join(f"{cause['kind']} {cause['node']}" for cause in found["culprits"])
    assert (found["name"], f"{found['certainty']}: {culprits}") == ("serve/2", expected)


@pytest.mark.parametrize(
    ("other", "at", "signal", "expected"),
    [
        ("worker", 88.9, 9, R.HOST_KILLED),
        ("worker", 84, 9, R.KILLED),
        ("worker", 88, 15, R.KILLED),
        (RANKS[1], 88, 9, R.KILLED),
    ],
)
def test_the_host_is_the_culprit_if_independent_components_are_killed_together(
    other: str, at: float, signal: int, expected: Reason
) -> None:
    own = fault(ME, 88, R.KILLED, signal=9)
    s = cluster(None, view(RANKS[0], last_fault=own), view(other, last_fault=fault(ME, at, R.KILLED, signal=signal)))
    assert fault_reports.attribute_to_host(own, s).cause.reason is expected


def test_a_rank_reports_its_own_exit_but_not_the_stop_of_its_group() -> None:
    exited = view(RANKS[0], exit_cause=Cause(R.EXITED, "exited", "x " * 500), exited_at=40.0)
    assert fault_reports.find_fault(view(RANKS[0]), GROUP_STOP, cluster()) is None
    report = fault_reports.find_fault(exited, GROUP_STOP, cluster())
    assert report is not None
    assert (report.cause.culprit, report.at, report.uncertainty_s) == ("rank/serve/0 on n0", NodeTime(ME, 40), 0)
    assert len(report.cause.detail) <= 300
    unobserved = fault_reports.find_fault(replace(exited, exit_unobserved=True), GROUP_STOP, cluster())
    assert unobserved == replace(report, uncertainty_s=fault_reports.UNKNOWN_TIME_S)


def test_the_four_earliest_faults_are_reported() -> None:
    group = fault_reports.add_reports(cluster().groups["serve"], TIMEOUT, *(fault(ME, 90 - i) for i in range(5)))
    assert [report.at.wall for report in group.ended] == [86, 87, 88, 89]


def test_a_node_that_was_cut_off_stays_the_culprit_when_it_returns() -> None:
    s = lose(reported(VICTIM), "n1")
    group = fault_reports.add_silent_nodes(s.groups["serve"], NODES, s)
    assert fault_reports.add_silent_nodes(group, NODES, s) == group
    assert get_status(reported(*group.ended, fault("n1")))["incidents"][0]["kind"] == "node-lost"


@pytest.mark.parametrize(
    ("missing", "expected"), [((), []), (RANKS[:1], [R.EXITED]), (tuple(cluster().components), [R.NODE_LOST])]
)
def test_a_new_daemon_reports_missing_ranks_without_a_signal(
    missing: tuple[str, ...], expected: list[Reason]
) -> None:
    s = cluster(None, *(view(name, ComponentState.STOPPED, instance="") for name in missing))
    ended = fault_reports.add_missing_members(s.groups["serve"], s).ended
    assert [(report.cause.reason, report.cause.signal) for report in ended] == [(kind, None) for kind in expected]


def decide_record(s: Snapshot) -> GroupRecord:
    (action,) = (action for action in decide_actions(s) if action.name == "serve")
    assert action.record is not None
    return action.record


def test_a_fault_begins_an_incident_but_a_request_does_not() -> None:
    opened = decide_record(cluster(None, view(RANKS[0], exit_cause=VICTIM.cause))).incident
    assert opened == incident(fault(ME, 100), is_final=False)
    assert decide_record(change_group(cluster(), restart_request=REQUEST)).incident is None


def test_the_start_records_the_culprit_and_keeps_the_first_cause() -> None:
    first = fault("n1", 80)
    started = decide_record(reported(VICTIM, first))
    assert (started.cause, started.incident) == (VICTIM.cause, starting(first).incident)


def test_a_failed_attempt_belongs_to_the_same_incident() -> None:
    second = decide_record(cluster(starting(KILL), view(RANKS[0], generation=2, exit_cause=VICTIM.cause)))
    (found,) = get_status(cluster(second))["incidents"]
    assert (found["name"], found["kind"], found["last_attempt"]["kind"]) == ("serve/2", "killed", "exited")


def test_an_incident_is_restored_after_etcd_has_lost_its_data() -> None:
    assert decide_record(change_cluster(cluster(starting(KILL)), records={})).incident == starting(KILL).incident


READY = change_group(cluster(starting(KILL)), ready_since=99.0)
ENDS = {
    "starting": (cluster(starting(KILL)), False),
    "ready": (READY, True),
    "not routed yet": (add_router(READY), False),
    "routed": (add_router(READY, "serve"), True),
    "the router has its own problem": (replace(add_router(READY), now=110.0), True),
    "a coupled group starts": (add_group(READY, "decode", starting(KILL)), False),
    "stopped by an operator": (change_group(reported(KILL), stop_cause=REQUEST), True),
    "shutdown": (change_group(reported(KILL), stop_cause=Cause(R.SHUTDOWN, "shutdown")), False),
}


@pytest.mark.parametrize(("s", "expected"), ENDS.values(), ids=ENDS)
def test_the_end_of_an_incident(s: Snapshot, expected: bool) -> None:
    assert (group_incident.decide_close(s.groups["serve"], s) is not None) == expected


@pytest.mark.parametrize(("state", "closes"), [(GroupState.STOPPING, False), (GroupState.RUNNING, True)])
def test_a_coupled_group_waits_for_the_culprit_only_until_the_origin_starts(state: GroupState, closes: bool) -> None:
    own = starting(KILL)
    own = replace(own, incident=replace(own.incident, name="decode/2", is_final=False))
    s = add_group(change_group(cluster(own), ready_since=99.0), "decode", replace(own, state=state))
    assert (group_incident.decide_close(s.groups["serve"], s) is not None) is closes


def test_coupled_groups_have_one_incident_with_the_final_culprit() -> None:
    (found,) = get_status(add_group(cluster(starting(KILL)), "decode", stopping(VICTIM)))["incidents"]
    assert (found["kind"], found["affected"]) == ("killed", ["serve", "decode"])


@pytest.mark.parametrize(
    ("node", "component", "expected"),
    [
        ("n1", "", [["serve", "worker on n1"]]),
        ("n1", "worker", [["serve", "worker on n1"]]),
        ("n2", "worker", [["serve"], ["worker on n2"]]),
        ("n2", "", [["serve"], ["worker on n2"]]),
    ],
)
def test_only_incidents_of_one_failed_node_are_merged(node: str, component: str, expected: list[list[str]]) -> None:
    worker = ComponentIncident("worker", incident(fault(node, component=component), f"{node}/7"))
    s = add_health(cluster(starting(REBOOT)), node, incidents=(worker,))
    assert [found["affected"] for found in get_status(s)["incidents"]] == expected
