"""The state that the daemon sends to its relay, for the replicas `pre` on n1 and `dec` on n2."""

from dataclasses import replace

import pytest

from tests.policy.test_policy_escalation import (
    REPLICAS,
    SPLIT,
    add_fault,
    change_escalation,
    create_service,
    set_group,
    set_router,
)
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorRequest
from yrnode.model.engine_recovery import EngineRecovery
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.incident import FaultReport, Incident, NodeTime
from yrnode.model.known_errors import CACHE_COPY, KNOWN_ERRORS, PROCESS_DIED, UNEQUAL_WEIGHTS, is_victim
from yrnode.model.lifecycle import ComponentState
from yrnode.model.routing import Backend, BackendStatus, Desired, DesiredBackend, Role, RouterStatus
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.policy.routing.route import find_route

SERVICE = replace(create_service(REPLICAS), router=RouterStatus("layerwise-proxy", ""))
EXITED = Cause(Reason.EXITED, "exited")
RAISED = replace(EXITED, error="npu-exception")
START_FAILED = replace(RAISED, reason=Reason.START_FAILED)


def restart(cause, *culprits, incident="pre/2", is_final=True):
    found = Incident(incident, NodeTime(), culprits or (cause,), is_final=is_final)
    return set_group(SERVICE, "pre", 2, Phase.STOPPING, cause=cause, incident=found)


def report(phase, *causes, generation=2, is_final=False, **fields):
    """Return a restart with this report of the group's node."""
    snapshot = restart(EXITED, is_final=is_final)
    own = PhaseReport(generation, phase, ended=tuple(FaultReport(each, NodeTime()) for each in causes), **fields)
    return replace(snapshot, cluster=snapshot.cluster.with_phase_report("pre", "n1", own))


def couple(snapshot, own):
    snapshot = set_group(snapshot, "dec", 2, incident=snapshot.cluster.records["pre"].record.incident)
    return replace(snapshot, cluster=snapshot.cluster.with_phase_report("dec", "n2", own))


def add_backend(snapshot, *, listed=False, substitutes=()):
    backend = Backend(url="http://n1", role=Role.REGULAR, rank="rank/pre/0", group="pre", node="n1", nodes=("n1",))
    status = BackendStatus(backend, DesiredBackend(Desired.ABSENT, "", substitutes=substitutes), listed)
    return replace(snapshot, router=replace(snapshot.router, backends={backend.url: status}))


SILENT = replace(SERVICE, replica_failures=(ReplicaFailure("pre", "n1", Connection.NO_ANSWER),))
REMOVALS = {
    "an exception": (restart(RAISED), "raised"),
    "an exception of another rank": (restart(EXITED, RAISED), "raised"),
    "an exception in an earlier incident": (restart(EXITED, RAISED, incident="pre/1"), "other"),
    "the logs are still compared": (restart(EXITED, is_final=False), "unknown"),
    "an exit is reported, and its log is still searched": (report(Phase.STOPPING, EXITED), "unknown"),
    "the search outlasts the stop": (report(Phase.CLEAN, EXITED, searches_logs=True), "unknown"),
    "the search outlasts the restart": (report(Phase.STARTING, is_final=True, searches_logs=True), "unknown"),
    "the node has not reported": (report(Phase.READY, generation=1), "unknown"),
    "an exception of a rank that survives its stop": (report(Phase.STOPPING, RAISED), "raised"),
    "an exception before a backoff": (report(Phase.CLEAN, EXITED, RAISED), "raised"),
    "an exit before a backoff": (report(Phase.CLEAN, EXITED), "other"),
    "an exit of a group that has failed": (report(Phase.FAILED, EXITED), "other"),
    "an exit before an operator's stop": (report(Phase.STOPPED, EXITED), "other"),
    "an exit, and a start that must wait": (report(Phase.STOPPING, EXITED, detail="needs worker"), "other"),
    "an exit without an error": (restart(EXITED), "other"),
    "a killed server": (restart(Cause(Reason.KILLED, "was killed"), is_final=False), "other"),
    "a killed engine": (restart(replace(EXITED, error=PROCESS_DIED.name)), "other"),
    "a failed copy of the pool": (restart(replace(EXITED, error=CACHE_COPY.name)), "other"),
    "other weights of prefill": (restart(replace(EXITED, error=UNEQUAL_WEIGHTS.name)), "other"),
    "the error of a victim": (restart(replace(EXITED, error=next(filter(is_victim, KNOWN_ERRORS)))), "other"),
    "a recovery in the engine": (set_group(SERVICE, "pre", recovery=EngineRecovery(count=1, cause=RAISED)), "raised"),
    "a failed start behind a custom router": (restart(START_FAILED), "raised"),
    "a failed start outside the router": (add_backend(restart(START_FAILED)), None),
    "a hang beside a replica": (add_backend(SERVICE, substitutes=("dec",)), "hung"),
    "a hang, still in the router": (add_backend(SERVICE, listed=True, substitutes=("dec",)), None),
    "a silent machine": (add_backend(SILENT), "lost"),
    "a silent machine, still in the router": (add_backend(SILENT, listed=True), None),
    "a drain": (add_backend(SERVICE), None),
}


def list_new_removals(snapshot):
    known = build_relay_state(SERVICE)["departures"]
    removals = build_relay_state(snapshot)["departures"]
    return [(removal["group"], removal["cause"]) for key, removal in removals.items() if key not in known]


@pytest.mark.parametrize(("snapshot", "cause"), REMOVALS.values(), ids=REMOVALS)
def test_why_a_group_was_removed(snapshot, cause):
    assert list_new_removals(snapshot) == ([("pre", cause)] if cause else [])


@pytest.mark.parametrize(
    ("other", "cause"),
    [
        (PhaseReport(2, Phase.STOPPING), "unknown"),
        (PhaseReport(2, Phase.CLEAN), "other"),
        (PhaseReport(2, Phase.CLEAN, ended=(FaultReport(RAISED, NodeTime()),)), "raised"),
    ],
)
def test_the_cause_of_a_removal_may_be_in_a_coupled_group(other, cause):
    assert ("pre", cause) in list_new_removals(couple(report(Phase.CLEAN, EXITED), other))


@pytest.mark.parametrize("reason", [Reason.HUNG, Reason.EXITED, Reason.OPERATOR])
def test_a_restart_shows_whether_it_is_for_a_hang(reason):
    removal = build_relay_state(restart(Cause(reason, "")))["departures"]["pre 2.0"]
    assert (removal["cause"], removal.get("restarts_for_hang", False)) == ("other", reason is Reason.HUNG)


@pytest.mark.parametrize(
    ("request_of_node", "has_drain"),
    [(OperatorRequest(1, drain_s=300.0), True), (OperatorRequest(1, should_run=False), False)],
)
def test_only_a_drain_lets_leaving_ranks_finish_their_requests(request_of_node, has_drain):
    assert build_relay_state(replace(SERVICE, operator_requests={"n1": request_of_node}))["has_drain"] == has_drain


def test_a_removed_router_has_no_group():
    assert list_new_removals(set_router(SERVICE, state=ComponentState.STARTING)) == [("", "other")]


HEALTH = {
    "all serve": (SERVICE, ["pre", "dec"], True),
    "a replica restarts": (restart(EXITED), ["dec"], True),
    "prefill restarts": (replace(restart(EXITED), router_layout=SPLIT), [], False),
    "a faulty replica is in the router": (add_fault(SERVICE, "pre"), ["pre", "dec"], False),
    "the test through the router fails": (change_escalation(SERVICE, failing_since=1.0), ["pre", "dec"], False),
    "the router restarts": (set_router(SERVICE, state=ComponentState.STARTING), [], False),
}


@pytest.mark.parametrize(("snapshot", "groups", "is_complete"), HEALTH.values(), ids=HEALTH)
def test_which_groups_serve(snapshot, groups, is_complete):
    state = build_relay_state(snapshot)
    assert (state["groups"], state["is_complete"]) == (groups, is_complete)


def test_an_overload_hides_no_fault():
    overloaded = replace(SERVICE, is_overloaded=True)
    snapshots = SERVICE, overloaded, add_fault(overloaded, "pre")
    assert [find_route(snapshot).is_overloaded for snapshot in snapshots] == [False, True, False]


def set_prefill_backend(desired, *, listed, error=""):
    snapshot = add_backend(SERVICE, listed=listed)
    backends = {url: replace(status, desired=desired) for url, status in snapshot.router.backends.items()}
    return replace(snapshot, router=replace(snapshot.router, backends=backends, error=error))


UNDECIDED = DesiredBackend(Desired.UNCHANGED, "")
STAGES = {
    "both serve": (SERVICE, False),
    "prefill restarts": (restart(EXITED), True),
    "a custom router may have further servers": (
        replace(restart(EXITED), router=replace(SERVICE.router, kind="command")),
        False,
    ),
    "decode restarts": (set_group(SERVICE, "dec", 2, Phase.STARTING), True),
    "the restart may have ended without etcd": (replace(restart(EXITED), cluster_synced=False), False),
    "the router's status lags behind a restart": (
        replace(restart(EXITED), router=set_prefill_backend(DesiredBackend(Desired.PRESENT, ""), listed=True).router),
        True,
    ),
    "a dead rank is still in the router": (add_backend(SERVICE, listed=True), True),
    "a rank stays until its substitute is added": (add_backend(SERVICE, listed=True, substitutes=("other",)), False),
    "a ready rank is not added yet": (set_prefill_backend(DesiredBackend(Desired.PRESENT, ""), listed=False), True),
    "the daemon of a rank is away": (set_prefill_backend(UNDECIDED, listed=True), False),
    "the router's list is not known": (set_prefill_backend(UNDECIDED, listed=False, error="no answer"), False),
    "the test through the router fails": (change_escalation(SERVICE, failing_since=1.0), False),
}


@pytest.mark.parametrize(("snapshot", "is_down"), STAGES.values(), ids=STAGES)
def test_when_a_stage_is_known_to_be_down(snapshot, is_down):
    assert build_relay_state(replace(snapshot, router_layout=SPLIT))["lacking_stage"] == ["pre", "dec"] * is_down
    assert build_relay_state(snapshot)["lacking_stage"] == []
