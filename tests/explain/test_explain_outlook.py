"""The headline, readiness, obstacles, advice and estimates of the status."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from tests.policy.incident_snapshots import (
    NO_ETCD,
    add_group,
    add_health,
    add_problem,
    add_router,
    change_cluster,
    cluster,
    fault,
    get_status,
    incident,
    lose,
    starting,
    stopping,
)
from tests.policy.snapshots import FAILING, ME, RANKS, record, view
from yrnode.explain.incidents import node_health
from yrnode.explain.incidents.advice import ADVICE
from yrnode.explain.incidents.problems import list_problems
from yrnode.model.cause import HOST_PROBLEMS, Cause, Reason
from yrnode.model.cluster import Fence, OperatorRequest
from yrnode.model.escalation import Escalation
from yrnode.model.facts import Connection, StartTimes, WriteRejection
from yrnode.model.group import GroupState
from yrnode.model.incident import ComponentIncident, FaultReport, NodeTime
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import END
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, Role, RouterStatus
from yrnode.model.snapshot import Snapshot
from yrnode.node.node_checks import record_node_check
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

R, S = Reason, ComponentState
KILL = fault("n1", reason=R.KILLED)
STOPPING, STARTING = cluster(stopping(KILL)), cluster(starting(KILL))
REQUEST = Cause(R.OPERATOR, "by root")
READY_RANKS = [view(name, generation=2) for name in RANKS]
WRONG_FLAG, PORT = fault("n1", reason=R.CONFIGURATION), fault("n1", reason=R.PORT_IN_USE)


def request(s: Snapshot, target: str, **fields: Any) -> Snapshot:
    made = OperatorRequest(1, requested_by=ME, reason="by root", requested_at=40.0, **fields)
    return replace(s, operator_requests={target: made})


HEADLINES = [
    (cluster(), True, "SERVING"),
    (add_router(cluster(), "serve"), True, "SERVING"),
    (add_problem(cluster(), R.CHECK_WARNING), True, "SERVING"),
    (request(cluster(), "serve", paused=True), True, "SERVING; healing of serve paused for 1 min"),
    (add_group(add_router(cluster(), "serve"), "blue", stopping(KILL)), True, "REDUCED for 12 s: blue is restarting"),
    (add_group(cluster(), "blue", stopping(KILL)), True, "NOT SERVING for 12 s: blue is restarting"),
    (STARTING, False, "NOT SERVING for 12 s: serve is restarting"),
    (cluster(starting(KILL), *READY_RANKS), False, "NOT SERVING for 12 s: serve is restarting"),
    (replace(STARTING, **NO_ETCD), False, "NOT SERVING for 12 s: serve is restarting"),
    (cluster(stopping(KILL, state=GroupState.FAILED)), False, "NOT SERVING for 12 s: serve has failed"),
    (
        cluster(stopping(KILL, cause=REQUEST, incident=None)),
        False,
        "NOT SERVING: serve is restarting (by root); planned",
    ),
    (add_problem(cluster(), R.KILLED, interrupts="serve"), False, "NOT SERVING for 12 s: serve is unhealthy"),
    (lose(cluster(), "n1"), False, "NOT SERVING for 7 s: serve is unreachable"),
    (add_router(cluster(unrouted_since={"r": 70.0})), False, "NOT SERVING for 30 s: router is unhealthy"),
    (
        lose(add_router(cluster(router_connections={"r": Connection.NO_ANSWER})), "r"),
        False,
        "NOT SERVING for 7 s: router is unreachable",
    ),
    (
        add_router(cluster(router_connections={"r": Connection.REFUSED}, **NO_ETCD)),
        False,
        "NOT SERVING: router is unreachable",
    ),
    (cluster(record(GroupState.STOPPING)), False, "STARTING: serve"),
    (add_router(cluster(unrouted_since={"r": 99.0})), False, "STARTING: router"),
    (request(cluster(), "serve", should_run=False), False, "STOPPED for 1 min: serve is stopped (by root)"),
    (request(cluster(), "n1", drain_s=90.0), False, "STOPPED for 1 min: serve is draining (by root)"),
    (cluster(**NO_ETCD), True, "UNKNOWN: etcd unreachable for 8 s"),
    (cluster(starting(KILL), *READY_RANKS, **NO_ETCD), True, "UNKNOWN: etcd unreachable for 8 s"),
    (lose(cluster(), "n1", Connection.ACCEPTED), True, "UNKNOWN: no report from node n1 for 7 s"),
]


@pytest.mark.parametrize(("s", "is_ready", "headline"), HEADLINES)
def test_the_headline_and_the_readiness_of_this_node(s: Snapshot, is_ready: bool, headline: str) -> None:
    status = get_status(s)
    assert (status["service"]["headline"], status["ready"]) == (headline, is_ready)


def test_a_group_serves_while_its_incident_waits_for_a_coupled_group() -> None:
    s = cluster(replace(starting(KILL), generation=cluster().groups["serve"].record.generation))
    s = change_cluster(s, reports_by_group=cluster().cluster.reports_by_group)
    s = replace(s, components=cluster().components)
    assert not get_status(s)["ready"]
    assert get_status(replace(s, groups={"serve": replace(s.groups["serve"], coupled_groups=("blue",))}))["ready"]


def test_a_router_that_completes_nothing_routes_nothing_even_if_a_backend_is_missing() -> None:
    desired = DesiredBackend(Desired.PRESENT, "")
    backends = {url: BackendStatus(Backend(url, "serve", ME, Role.REGULAR, url), desired, url == "a") for url in "ab"}
    s = replace(add_router(cluster(), "serve"), router=RouterStatus("vllm-router", "", backends))
    for escalation, routed in ((Escalation(), ("serve",)), (Escalation(failing_since=99.0), ())):
        assert node_health.build_health(replace(s, escalation=escalation)).routed_groups == routed


def test_without_etcd_nothing_outdated_is_shown() -> None:
    status = get_status(add_group(add_problem(cluster(**NO_ETCD), R.DISK_FULL), "blue", stopping(KILL)))
    assert (status["incidents"], [problem["kind"] for problem in status["problems"]]) == ([], ["etcd-unavailable"])
    assert (status["nodes"]["n1"]["state"], status["nodes"]["n1"]["phases"]) == ("unknown", {"serve": "unknown"})


def test_a_fenced_node_is_shown_as_declared_off() -> None:
    status = get_status(change_cluster(lose(STOPPING, "n1"), fences={"n1": Fence("root")}))
    assert status["nodes"]["n1"]["state"] == "fenced"
    assert status["incidents"][0]["obstacle"]["text"] == "node n1: declared powered off by root"


def test_a_dead_rank_under_a_pause_needs_action() -> None:
    s = request(cluster(None, view(RANKS[0], exit_cause=fault(ME).cause)), "serve", paused=True)
    assert [problem.interrupts for problem in node_health.build_health(s).problems] == ["serve"]
    assert get_status(s)["problems"][0]["advice"]["commands"] == ["yrnode resume serve"]


def fail_node_check(s: Snapshot, kind: Reason) -> Snapshot:
    state = NodeState(s.components)
    record_node_check(state, EventLog(None), "any", FAILING.last_result, kind)
    return replace(s, problems=state.problems)


@pytest.mark.parametrize("kind", [R.DISK_FULL, R.CHECK_WARNING])
def test_a_failing_check_of_the_host_is_a_problem(kind: Reason) -> None:
    assert [problem["kind"] for problem in get_status(fail_node_check(cluster(), kind))["problems"]] == [kind]


OBSTACLES = [
    *(
        (kind, cluster(stopping(KILL), view(RANKS[0], S.CLEANING, cause=Cause(kind, "x"))))
        for kind in sorted(HOST_PROBLEMS)
    ),
    (R.MOUNT_UNRESPONSIVE, add_problem(STARTING, R.MOUNT_UNRESPONSIVE, blocks=("serve",))),
    (R.NODE_LOST, lose(STOPPING, "n2")),
    (
        R.NODE_LOST,
        replace(STOPPING, cluster=STOPPING.cluster.with_record("serve", stopping(KILL, nodes=("removed",)), 9)),
    ),
    (R.DAEMON_ABSENT, lose(STOPPING, "n2", Connection.ACCEPTED)),
    (R.ETCD_UNAVAILABLE, replace(STOPPING, **NO_ETCD)),
    (R.ETCD_FULL, replace(STOPPING, write_rejection=WriteRejection(90.0, "NOSPACE"))),
    (R.NODES_DIFFER, replace(STOPPING, protocol_version=99)),
    (R.NODE_CONFLICT, fail_node_check(STOPPING, R.NODE_CONFLICT)),
    (R.PAUSED, request(STOPPING, "all", paused=True)),
    (R.OPERATOR, request(STOPPING, "n2", should_run=False)),
    (R.OPERATOR, cluster(stopping(KILL), view("worker", S.STOPPED, stop_request=REQUEST))),
    (R.CONFIGURATION, cluster(stopping(WRONG_FLAG, state=GroupState.FAILED))),
    (R.RESTART_LIMIT, cluster(stopping(KILL, state=GroupState.FAILED))),
    (R.RESTART_LIMIT, cluster(stopping(KILL), view("worker", S.FAILED, cause=Cause(R.EXITED, "exited")))),
    (R.REPEATED_FAILURES, cluster(stopping(KILL, failures=3))),
    (R.SLOW_RECOVERY, replace(STOPPING, now=190.0)),
    (R.SLOW_RECOVERY, replace(STARTING, now=220.0)),
]


@pytest.mark.parametrize(("kind", "s"), OBSTACLES)
def test_an_obstacle_replaces_the_advice_and_the_estimate(kind: Reason, s: Snapshot) -> None:
    (found,) = get_status(s)["incidents"]
    assert (found["obstacle"]["kind"], found["advice"]["kind"], found["remaining_s"]) == (kind, kind, None)
    assert "no action needed" not in found["advice"]["text"]


SLOW_WORKER = ComponentIncident("worker", incident(fault("n1", 0, component="worker"), "n1/7", typical_start_s=300.0))
COUPLED = add_group(cluster(now=400.0), "decode", starting(KILL, written_at=100.0))
ESTIMATES = {
    "measured by another node": (replace(STARTING, now=110.0), 50),
    "measured by this node": (replace(STARTING, start_times=StartTimes(groups={"serve": 40.0})), 40),
    "never measured": (cluster(stopping(KILL, incident=incident(KILL))), None),
    "stop and start": (replace(STOPPING, now=102.0, start_times=StartTimes(stops={"serve": 5.0})), 63),
    "a long stop": (replace(STOPPING, now=150.0), 60),
    "a long backoff": (cluster(stopping(KILL, backoff_s=300.0), now=200.0), 260),
    "an adopted rank": (cluster(starting(KILL), view(RANKS[0], S.STARTING, generation=2, since=90.0)), 50),
    "a rank of the last attempt": (cluster(stopping(KILL), view(RANKS[0], S.STARTING)), 60),
    "overdue": (replace(STARTING, now=170.0), None),
    "another configuration": (
        replace(STARTING, now=400.0, start_times=StartTimes(outdated=frozenset({"serve"}))),
        None,
    ),
    "a slower coupled group": (COUPLED, None),
    "a slow worker of another node": (add_health(cluster(), "n1", incidents=(SLOW_WORKER,)), 200),
    "an obstacle of another group": (add_problem(STARTING, R.PORT_IN_USE, blocks=("blue",)), 60),
    "records are being restored": (replace(STOPPING, records_restored=False), 60),
    "the node is back": (cluster(starting(fault("n1", reason=R.NODE_LOST, component=""))), 60),
    "the flag is corrected": (cluster(starting(WRONG_FLAG, generation=3, cause=REQUEST)), 60),
    "the port is free": (cluster(starting(PORT)), 60),
}


@pytest.mark.parametrize(("s", "remaining_s"), ESTIMATES.values(), ids=ESTIMATES)
def test_the_estimate_of_a_recovery_that_needs_no_action(s: Snapshot, remaining_s: float | None) -> None:
    (found,) = get_status(s)["incidents"]
    assert (found["obstacle"], found["remaining_s"]) == (None, remaining_s)
    assert found["advice"]["text"].startswith("no action needed")


def test_a_problem_of_the_host_that_ends_each_attempt_needs_action() -> None:
    assert get_status(cluster(starting(PORT, generation=3)))["incidents"][0]["advice"]["action_needed"]


def test_every_kind_of_an_incident_or_a_problem_has_advice() -> None:
    never_shown = {R.START, R.SHUTDOWN, R.GROUP, R.COUPLED, R.CLOCK_CHANGED, R.READY, R.STOPPED}
    assert set(Reason) - set(ADVICE) == never_shown


@pytest.mark.parametrize("kind", Reason)
def test_no_kind_name_or_time_from_etcd_breaks_the_status(kind: Reason) -> None:
    for wall, offset_s in ((0, END), (END - 1, -END)):
        odd = FaultReport(Cause(kind, "{x}", "", "{0}", "ghost"), NodeTime("n1", wall))
        s = add_problem(cluster(stopping(odd), ended=(odd,), clock_offsets={"n1": offset_s}), kind, interrupts="?")
        s = add_health(s, "n2", incidents=(ComponentIncident("ghost", incident(odd, "")),), routed_groups=("?",))
        assert len(json.loads(json.dumps(get_status(s), allow_nan=False))["incidents"][0]["affected"]) == 2


@pytest.mark.parametrize(
    ("node", "connection", "message"),
    [
        ("n1", Connection.ACCEPTED, "yrnode does not report, but its ranks still accept connections"),
        ("n1", Connection.REFUSED, "the machine responds, but yrnode and its ranks do not"),
        ("n9", Connection.ACCEPTED, "yrnode does not report, but its components still accept connections"),
        ("n9", Connection.REFUSED, "the machine responds, but yrnode and its components do not"),
    ],
)
def test_an_absent_node_has_ranks_only_in_a_group(node: str, connection: Connection, message: str) -> None:
    problems = list_problems(lose(cluster(), node, connection), {})
    assert [problem.cause.message for problem in problems] == [message]
