"""The escalation, for a router on n0, a prefill group on n1 and a decode group on n2."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.policy.incident_snapshots import add_health, change_cluster, fault, get_status, incident
from tests.policy.snapshots import ME, record, serve, snapshot, view
from yrnode.explain.incidents import group_incident, node_health, open_incidents
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, CheckResult, CheckStatus
from yrnode.model.cluster import ClusterState, NodeRegistration, OperatorRequest
from yrnode.model.escalation import Escalation, EscalationLevel, EscalationReport, EscalationStep
from yrnode.model.event import EventType
from yrnode.model.facts import NodeAbsence
from yrnode.model.group import GroupOperation, GroupState, Phase, PhaseReport
from yrnode.model.incident import NodeTime, Problem
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.lifecycle import ComponentOperation
from yrnode.model.replacement import Machine, Replacement, Replacements
from yrnode.model.revision import RolloutState
from yrnode.model.routing import RouterStatus
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec
from yrnode.policy.components import component
from yrnode.policy.group import decision
from yrnode.policy.routing.escalation import MIN_INTERVAL_S, decide_change
from yrnode.policy.routing.route import find_route
from yrnode.store import codec

NODES = {"pre": "n1", "dec": "n2", "cache": "n1"}
SPLIT = RouterLayout((ME,), ("pre", "dec"), decode=("dec",))
REPLICAS = RouterLayout((ME,), ("pre", "dec"), (("pre", "dec"),))
TEST = CheckSpec("completion", period_s=1.0, timeout_s=5.0, failure_threshold=2, is_signal=True)
STEP = EscalationStep(EscalationLevel.GROUPS, Cause(Reason.SERVICE_FAILED, "a step"), {"serve": 1})


def set_group(s: Snapshot, name: str, generation: int = 1, phase: Phase = Phase.READY, **fields: Any) -> Snapshot:
    current = record(n=generation, nodes=(NODES[name],), **{"rollout": RolloutState("1-a"), **fields})
    cluster = s.cluster.with_record(name, current, 5)
    return replace(s, cluster=cluster.with_phase_report(name, NODES[name], PhaseReport(generation, phase)))


def set_router(s: Snapshot, **fields: Any) -> Snapshot:
    return replace(s, components={"router": replace(s.components["router"], **fields)})


def set_result(s: Snapshot, status: CheckStatus, **measurements: Any) -> Snapshot:
    route = find_route(s)
    result = CheckResult(status, "HTTP 500", measurements={"route": route and route.generation, **measurements})
    failures = int(status is CheckStatus.FAIL)
    history = CheckHistory(result, consecutive_failures=failures, failing=bool(failures), failing_since=s.now - 5)
    return set_router(s, checks={"completion": history})


def settle(s: Snapshot) -> Snapshot:
    for _ in range(5):
        if (change := decide_change(s)) is None:
            return s
        s = replace(s, escalation=change.escalation)
    raise AssertionError("the escalation does not come to rest")


def fail_test(s: Snapshot, **direct: Any) -> Snapshot:
    return set_result(s, CheckStatus.FAIL, confirmed=1, narrowed=1, just_narrowed=1, **direct)


def create_service(layout: RouterLayout = SPLIT, *, cache: bool = True, **decode: Any) -> Snapshot:
    """Its test has passed."""
    router = view("router")
    router = replace(router, spec=replace(router.spec, checks=(TEST,)))
    blocks = {"model": frozenset("m")} if cache else {}
    layouts = {name: GroupLayout((node,), block_format=blocks) for name, node in NODES.items()}
    layouts["dec"] = replace(layouts["dec"], **decode)
    nodes = dict.fromkeys((ME, "n1", "n2"), NodeRegistration("i"))
    s = Snapshot(100.0, 0.0, {"router": router}, etcd_available=True, node_name=ME, cluster_synced=True)
    s = replace(s, cluster=ClusterState(9, "uuid", nodes=nodes), group_layouts=layouts, router_layout=layout)
    s = replace(s, router=RouterStatus("command", ""))
    for name in NODES:
        s = set_group(s, name)
    return settle(set_result(s, CheckStatus.OK))


def carry_out(s: Snapshot) -> Snapshot:
    step = s.escalation.steps[-1]
    for name, generation in step.generations.items():
        s = set_group(s, name, generation + 1)
    return set_router(s, instance=f"{step.instance}+", checks={"completion": CheckHistory()}) if step.instance else s


def list_restarts(s: Snapshot, **direct: Any) -> list[str]:
    """What restarts, in order, while the test keeps failing."""
    for count in range(6):
        s = settle(fail_test(s, **direct))
        if len(s.escalation.steps) == count:
            break
        s = carry_out(s)
    assert s.escalation.is_exhausted
    return ["+".join(step.generations) or "router" for step in s.escalation.steps]


def change_escalation(s: Snapshot, **fields: Any) -> Snapshot:
    return replace(s, escalation=replace(s.escalation, **fields))


def publish(s: Snapshot, node: str, **fields: Any) -> Snapshot:
    return change_cluster(
        s, nodes={**s.cluster.nodes, node: NodeRegistration("i", ladder=EscalationReport(**fields))}
    )


def add_fault(s: Snapshot, group: str, reason: Reason = Reason.NOT_ANSWERING) -> Snapshot:
    problem = Problem(Cause(reason, "", node=NODES[group]), NodeTime(), interrupts=group)
    return add_health(s, NODES[group], problems=(problem,))


def pause(s: Snapshot, target: str) -> Snapshot:
    return replace(s, operator_requests={target: OperatorRequest(1, paused=True)})


def observe(s: Snapshot) -> Snapshot:
    return set_router(s, spec=replace(s.components["router"].spec, checks=(replace(TEST, triggers_restart=False),)))


@pytest.mark.parametrize(
    ("service", "direct", "expected"),
    [
        (create_service(), {}, ["router", "dec", "pre+dec", "cache"]),
        (create_service(), {"ranks_answer": 1}, ["router"]),
        (create_service(), {"ranks_fail": 1}, ["dec", "pre+dec", "cache"]),
        (create_service(cache=False), {}, ["router", "dec", "pre+dec"]),
        (create_service(coupled_groups=("pre",)), {}, ["router", "pre+dec", "cache"]),
        (create_service(REPLICAS), {}, ["router", "pre+dec", "cache"]),
        (set_group(create_service(REPLICAS), "pre", state=GroupState.STOPPING), {}, ["router", "dec", "cache"]),
        (
            change_escalation(create_service(), helped=EscalationLevel.GROUPS),
            {},
            ["pre+dec", "router", "dec", "cache"],
        ),
        (
            change_escalation(create_service(), helped=EscalationLevel.CACHE),
            {},
            ["cache", "router", "dec", "pre+dec"],
        ),
        (change_escalation(create_service(), helped=EscalationLevel.DECODE), {"ranks_answer": 1}, ["router"]),
        (
            change_escalation(create_service(), helped=EscalationLevel("of-a-later-version")),
            {"ranks_answer": 1},
            ["router"],
        ),
        (publish(create_service(), "n1", answering_groups=("pre",)), {"ranks_answer": 1}, ["router"]),
        (add_fault(create_service(cache=False), "dec"), {}, ["router", "dec", "pre+dec"]),
    ],
)
def test_each_level_that_is_not_ruled_out_is_tried_once(
    service: Snapshot, direct: dict[str, int], expected: list[str]
) -> None:
    assert list_restarts(service, **direct) == expected


@pytest.mark.parametrize(
    ("service", "text"),
    [
        (observe(create_service()), "router.completion only observes"),
        (pause(create_service(), "all"), "healing is paused"),
        (pause(create_service(), "pre"), "healing is paused"),
        (replace(create_service(), escalation=Escalation()), "the test has never passed with this revision"),
        (set_group(create_service(), "dec", 2, rollout=RolloutState("2-b")), "has never passed with this revision"),
        (change_escalation(create_service(), began_at=50.0), "remedies were tried less than an hour ago"),
        (publish(create_service(), "n2", answering_groups=("dec",)), ""),
        (add_fault(create_service(), "pre"), ""),
        (add_fault(create_service(), "dec"), ""),
        (replace(create_service(), cluster_synced=False), ""),
        (replace(create_service(), records_restored=False), ""),
        (replace(create_service(), absent_nodes={"n2": NodeAbsence(90.0)}), ""),
    ],
)
def test_a_failure_is_shown_but_nothing_restarts(service: Snapshot, text: str) -> None:
    s = settle(fail_test(service, ranks_fail=1))
    assert not s.escalation.steps
    status = get_status(s)
    assert status["service"]["state"] == "not-serving"
    [problem] = [problem for problem in status["problems"] if "requests through the router fail" in problem["text"]]
    assert (problem["component"], problem["advice"]["action_needed"]) == ("", bool(text))
    assert text in problem["text"]


@pytest.mark.parametrize(
    "service",
    [
        set_result(create_service(), CheckStatus.FAIL),
        set_result(create_service(), CheckStatus.UNKNOWN, refused=1),
        set_result(create_service(), CheckStatus.OK, queued=1),
        set_group(fail_test(create_service()), "dec", 2),
        set_group(fail_test(create_service()), "dec", phase=Phase.STARTING),
        add_fault(fail_test(create_service()), "dec", Reason.ASLEEP),
    ],
    ids=["once", "rejected", "queued", "outdated", "starting", "asleep"],
)
def test_these_results_are_no_failure_of_the_service(service: Snapshot) -> None:
    assert decide_change(service) is None


@pytest.mark.parametrize(
    ("group", "direct", "expected"),
    [
        ("dec", "ranks_fail", (EscalationLevel.DECODE,)),
        ("pre", "ranks_answer", (EscalationLevel.ROUTER,)),
        ("pre", "ranks_fail", ()),
    ],
)
def test_the_checks_of_a_rank_get_a_limited_time_unless_it_may_do_long_work(
    group: str, direct: str, expected: tuple[EscalationLevel, ...]
) -> None:
    s = settle(fail_test(add_fault(create_service(), group), **{direct: 1}))
    assert not s.escalation.steps
    assert settle(replace(s, now=s.now + 90)).escalation.tried == expected


def test_only_an_answer_counts_as_having_passed() -> None:
    fresh = replace(create_service(), escalation=Escalation())
    assert not settle(set_result(fresh, CheckStatus.OK, queued=1)).escalation.passed_with
    assert not settle(set_result(fresh, CheckStatus.OK, refused=1)).escalation.passed_with
    assert settle(set_result(fresh, CheckStatus.OK)).escalation.passed_with


@pytest.mark.parametrize(
    ("has_passed", "ready_at", "state"),
    [(False, 99.0, "starting"), (False, 80.0, "serving"), (True, 99.0, "serving")],
)
def test_a_new_service_serves_after_its_first_test(has_passed: bool, ready_at: float, state: str) -> None:
    s = set_router(create_service(), ready_at=ready_at, checks={"completion": CheckHistory()})
    assert get_status(s if has_passed else replace(s, escalation=Escalation()))["service"]["state"] == state


def test_clients_that_keep_getting_answers_refute_the_test() -> None:
    s = publish(create_service(), "n2", answering_groups=("dec",))
    s = settle(set_result(s, CheckStatus.FAIL, confirmed=1))
    assert get_status(s)["service"]["state"] == "not-serving"
    status = get_status(settle(replace(s, now=160.0)))
    assert status["service"]["state"] == "serving"
    assert [problem["kind"] for problem in status["problems"]] == ["check-warning"]


def test_a_step_is_shown_until_a_request_has_verified_it_and_is_remembered() -> None:
    s = settle(fail_test(carry_out(settle(fail_test(create_service())))))
    s = settle(carry_out(s))
    status = get_status(s)
    assert status["service"]["headline"].endswith(": requests through the router fail")
    assert status["problems"][0]["text"].endswith("step 2 is a restart of dec (tried: a restart of router)")
    change = decide_change(set_result(s, CheckStatus.OK))
    assert change is not None
    assert change.event is not None
    assert (change.event[0], change.escalation.helped, change.escalation.steps) == (
        EventType.REMEDY_HELPED,
        "decode",
        (),
    )
    s = replace(s, escalation=change.escalation)
    assert not settle(fail_test(replace(s, now=s.now + MIN_INTERVAL_S - 1))).escalation.steps
    assert settle(fail_test(replace(s, now=s.now + MIN_INTERVAL_S))).escalation.tried == (EscalationLevel.DECODE,)


def test_an_exhausted_escalation_stays_stopped_and_learns_nothing() -> None:
    s = carry_out(settle(fail_test(create_service(), ranks_answer=1)))
    s = settle(fail_test(s, ranks_answer=1))
    s = settle(fail_test(replace(s, now=s.now + 2 * MIN_INTERVAL_S)))
    [problem] = get_status(s)["problems"]
    assert problem["text"].endswith("no remedy has helped (tried: a restart of router)")
    assert problem["advice"]["action_needed"]
    assert settle(set_result(s, CheckStatus.OK)).escalation == replace(create_service().escalation, began_at=100.0)


def test_a_new_daemon_continues_with_the_saved_step() -> None:
    s = settle(fail_test(create_service(), ranks_fail=1))
    loaded = codec.load_record(Escalation, codec.dump_record(s.escalation))
    assert loaded == s.escalation
    assert decide_change(replace(s, escalation=loaded)) is None
    assert settle(fail_test(carry_out(s), ranks_fail=1)).escalation.tried == (
        EscalationLevel.DECODE,
        EscalationLevel.GROUPS,
    )


@pytest.mark.parametrize(
    ("reason", "detail", "expected"),
    [
        (Reason.START_FAILED, "HTTP 500 (KV transfer from http://a:1)", [{"pre": 1}]),
        (Reason.CHECK_FAILED, "HTTP 500 (KV transfer from http://a:1)", []),
        (Reason.START_FAILED, "out of memory", []),
    ],
)
def test_prefill_restarts_once_if_a_new_decode_group_fails_the_transfer(
    reason: Reason, detail: str, expected: list[dict[str, int]]
) -> None:
    s = settle(set_group(create_service(), "dec", 3, Phase.STARTING, cause=Cause(reason, "", detail), failures=2))
    s = settle(set_group(s, "pre", 2))
    assert [step.generations for step in s.escalation.steps] == expected


def test_prefill_keeps_running_while_decode_returns_to_its_good_revision() -> None:
    cause = Cause(Reason.START_FAILED, "", "HTTP 500 (KV transfer from http://p)")
    assert not settle(set_group(create_service(), "dec", 3, Phase.STARTING, cause=cause)).escalation.steps


@pytest.mark.parametrize(("generation", "paused", "restarts"), [(1, "", True), (2, "", False), (1, "serve", False)])
def test_a_group_restarts_once_for_a_step_and_counts_no_failure(generation: int, paused: str, restarts: bool) -> None:
    ranks = [view(name, generation=generation) for name in ("rank/serve/0", "rank/serve/1")]
    s = snapshot(*ranks, group=serve(record(n=generation)), router_layout=RouterLayout(("r",), ("serve",)))
    s = publish(pause(s, paused) if paused else s, "r", step=STEP)
    s = change_cluster(s, operator_requests=s.operator_requests)
    action = decision.decide_action(s.groups["serve"], s)
    assert (action is not None and action.operation is GroupOperation.RESTART) == restarts
    if action is not None and action.record is not None:
        assert (action.record.failures, action.record.cause) == (0, STEP.cause)


def test_only_the_named_instance_of_the_router_restarts() -> None:
    s = settle(fail_test(create_service()))
    assert component.decide_action(s.components["router"], s) is None
    s = publish(s, ME, step=s.escalation.steps[0])
    action = component.decide_action(s.components["router"], s)
    assert action is not None
    assert action.operation is ComponentOperation.STOP
    s = carry_out(s)
    assert component.decide_action(s.components["router"], s) is None


def test_no_incident_is_closed_while_the_test_fails() -> None:
    failing = settle(fail_test(observe(create_service())))
    opened = incident(fault("n1"))
    group = serve(record(incident=opened), ready_since=0.0)
    s = snapshot(group=group, router_layout=RouterLayout(("r",), ("serve",)))
    assert group_incident.decide_close(group, add_health(s, "r", routed_groups=())) is not None
    problems = node_health.build_health(failing).problems
    assert group_incident.decide_close(group, add_health(s, "r", routed_groups=(), problems=problems)) is None
    for service, is_open in ((failing, True), (create_service(), False)):
        incidents = open_incidents.update_component_incidents(
            replace(service, component_incidents={"router": opened}), 1
        )
        assert bool(incidents) == is_open


def test_a_ready_group_serves_while_a_replacement_keeps_its_incident_open() -> None:
    s = set_group(create_service(), "pre", 2, incident=incident(fault("n1"), "pre/2"))
    assert "pre" in get_status(s)["service"]["parts"]
    step = Replacement(1, "n7", "n8", 1, Machine("10.0.0.8"), NodeTime(ME, 1.0))
    assert "pre" not in get_status(change_cluster(s, replacements=Replacements((step,))))["service"]["parts"]


def test_a_group_with_an_incident_that_is_kept_open_is_not_shown_as_restarting() -> None:
    s = set_group(create_service(), "pre", 2, incident=incident(fault("n1"), "pre/2"))
    status = get_status(settle(fail_test(observe(s))))
    assert list(status["service"]["parts"]) == ["router"]
    assert status["incidents"][0]["advice"]["kind"] == "no-remedy"
