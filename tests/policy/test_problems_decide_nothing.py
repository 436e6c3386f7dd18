"""A problem is only shown. Restarts, routing, rollouts and deployments read facts of their own."""

from __future__ import annotations

import ast
from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from tests.policy.incident_snapshots import get_status
from tests.policy.snapshots import FAILING, RANKS, snapshot, view
from tests.test_layers import FILES, module_of
from yrnode.deploy.hosts import health as deploy_health
from yrnode.deploy.plan import replacement_status
from yrnode.explain.incidents.node_health import build_health
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.escalation import Escalation, EscalationLevel, EscalationStep
from yrnode.model.incident import NodeFaults, RankFault
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rollout_target import RolloutProgress
from yrnode.model.snapshot import NodeProblem, Snapshot
from yrnode.policy.plan import decide_actions
from yrnode.policy.published_health import get_outline, limit_problems
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.routing.route import has_failed, list_tested_routes
from yrnode.store import codec

DECIDING = tuple(
    f"yrnode.{name}."
    for name in ("policy", "cli", "deploy", "node", "programs", "features.drill", "features.read_ahead")
)
READERS = {
    # They publish them.
    "yrnode.node.problems",
    "yrnode.node.coordination.node_registrar",
    "yrnode.policy.published_health",
    # They only put them into messages, or update their own ones.
    "yrnode.cli.rollout",
    "yrnode.cli.status_details",
    "yrnode.cli.status_summary",
    "yrnode.cli.status_tables",
    "yrnode.cli.status_watch",
    "yrnode.node.routing.relay_link",
    "yrnode.node.step_errors",
    "yrnode.policy.ranks.stuck_starts",
}


def reads_problems(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr="problems", value=ast.Name(id="self" | "e" | "failed")):
            # Those of an exception, such as `HostsFailed`.
            return False
        case ast.Attribute(attr="problems" | "find_problems" | "failed_tasks"):
            return True
        case ast.Subscript(slice=ast.Constant(value="problems")):
            return True
    return False


def test_only_designated_modules_read_problems():
    trees = {module_of(path): ast.parse(path.read_text()) for path in FILES if module_of(path).startswith(DECIDING)}
    readers = {module for module, tree in trees.items() if any(map(reads_problems, ast.walk(tree)))}
    assert readers == READERS


def publish(own: Snapshot, node: str, routed: tuple[str, ...]) -> Snapshot:
    """Let a node publish the health that `own` has, through the codec."""
    health = build_health(own)
    health = replace(health, problems=limit_problems(health.problems, node), routed_groups=routed)
    registration = codec.decode_as(NodeRegistration, codec.encode(NodeRegistration(node, health=health)))
    return replace(own, cluster=replace(own.cluster, nodes={**own.cluster.nodes, node: registration}))


def add_shown_problem(s: Snapshot, reason: Reason, component: str) -> Snapshot:
    return replace(s, problems={"test": {"subject": NodeProblem(Cause(reason, "is odd", "", component), 0.0)}})


def list_decisions(s: Snapshot) -> list[object]:
    status = get_status(s)
    return [
        decide_actions(s),
        list_target_statuses(s),
        list_tested_routes(s),
        has_failed(s),
        status["ready"],
        deploy_health.is_serving(status),
        deploy_health.list_troubles(status),
        deploy_health.find_need_for_action(status),
        replacement_status.build_health({"a": status}),
        list(replacement_status.list_failures(status, ["blue"], ())),
    ]


@pytest.mark.parametrize("routed", [("blue", "green"), ("green",), ()])
@pytest.mark.parametrize("component", ["", "router", "relay", "blue", "rank/blue/0"])
def test_no_kind_of_problem_changes_a_decision(component, routed):
    healthy = TwoRevisions({}).create_snapshot(1000.0)
    expected = list_decisions(publish(healthy, "a", routed))
    for reason in Reason:
        s = publish(add_shown_problem(healthy, reason, component), "a", routed)
        assert any(problem.cause.reason is reason for problem in s.cluster.nodes["a"].health.problems)
        assert list_decisions(s) == expected, reason


def get_progress(s: Snapshot) -> RolloutProgress:
    """Of a ready group that the router does not have yet."""
    return next(each.progress for each in list_target_statuses(publish(s, "a", ("green",))) if each.name == "blue")


def test_a_rollout_waits_only_for_a_router_that_works():
    node = TwoRevisions({})
    assert get_progress(node.create_snapshot()) is RolloutProgress.STARTING
    assert get_progress(replace(node.create_snapshot(), has_outdated_router=True)) is RolloutProgress.READY
    node.change("router", state=ComponentState.UNHEALTHY, cause=Cause(Reason.CHECK_FAILED, "fails"))
    assert get_progress(node.create_snapshot()) is RolloutProgress.READY


def create_silent_rank(name: str, message: str = "gives no responses"):
    return view(name, ComponentState.UNHEALTHY, cause=Cause(Reason.NOT_ANSWERING, message))


HOST_FAULT = add_shown_problem(snapshot(node_checks={"host": FAILING}), Reason.HOST_FAULT, "")
SILENT = Cause(Reason.NOT_ANSWERING, "gives no responses", "", RANKS[0], "n0")
RESTARTED_ROUTER = Escalation(steps=(EscalationStep(EscalationLevel.ROUTER, Cause(Reason.SERVICE_FAILED, "")),))


@pytest.mark.parametrize(
    ("own", "faults"),
    [
        (snapshot(), NodeFaults()),
        (snapshot(view("router", checks={"observes": FAILING})), NodeFaults(is_router_impaired=True)),
        (snapshot(escalation=RESTARTED_ROUTER), NodeFaults(is_service_failing=True)),
        (HOST_FAULT, NodeFaults(is_host_faulty=True)),
        (snapshot(create_silent_rank(RANKS[0])), NodeFaults(ranks=(RankFault("serve", SILENT),))),
    ],
)
def test_a_node_publishes_its_faults(own, faults):
    assert build_health(own).faults == faults


def test_equal_faults_are_published_once_and_their_texts_may_wait():
    one = build_health(snapshot(*map(create_silent_rank, RANKS)))
    other = build_health(snapshot(*(create_silent_rank(name, "is silent") for name in RANKS)))
    assert one.faults.ranks == (RankFault("serve", SILENT),)
    assert one != other
    assert get_outline(one) == get_outline(other)
