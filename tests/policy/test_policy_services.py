"""What a group waits for if it needs a service, and what the failure of a service changes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy import incident_snapshots
from tests.policy.incident_snapshots import NO_ETCD, add_health, change_cluster, get_status, lose
from tests.policy.snapshots import DEATH, ME, RANKS, record, view
from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.status.readiness import is_node_ready
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import Fence
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentOperation, ComponentState, Tier
from yrnode.model.rendered import RenderedRevision, RevisionView
from yrnode.model.revision import ComponentRollout, RevisionReport, RolloutState
from yrnode.model.rollout_target import RolloutTarget, StatePlace
from yrnode.policy.components import component
from yrnode.policy.components.services import describe_unready_services
from yrnode.policy.group import prerequisites
from yrnode.policy.plan import decide_actions

KV = "service/kv"
S = ComponentState
STOP = Cause(Reason.OPERATOR, "stop requested")


def service(state=S.READY, **fields):
    found = view("router", state, **fields)
    own = {"name": KV, "kind": "service", "tier": Tier.SERVICE, "starts_without": (Tier.ETCD, Tier.CACHE)}
    return replace(found, spec=replace(found.spec, **own))


def cluster(*views, nodes=(ME,), needed_by=("serve",), state=GroupState.STOPPING, **fields):
    """The nodes `a` and `b` have no rank."""
    target = RolloutTarget(
        tier=Tier.SERVICE, component_nodes={KV: nodes}, state_place=StatePlace.OWN_NODES, needed_by=needed_by
    )
    rendered = RenderedRevision((), (ME,), {}, {}, targets={KV: target})
    revisions = RevisionView("1-a", rendered={"1-a": rendered})
    return incident_snapshots.cluster(record(state), *views, revisions=revisions, **fields)


def report(snapshot, node, state, should_run=True, good=""):
    components = {KV: ComponentRollout(RolloutState("1-a", good=good), state, should_run)}
    return add_health(snapshot, node, revisions=RevisionReport("1-a", components=components))


def fence(snapshot, node):
    return change_cluster(snapshot, fences={node: Fence(ME)})


def keep_earlier_revision(snapshot, good=""):
    """The group still runs a revision without the service."""
    rendered = {**snapshot.revisions.rendered, "0-a": RenderedRevision((), (ME,), {}, {})}
    rollouts = {KV: RolloutState("1-a", good=good)}
    revisions = replace(snapshot.revisions, rendered=rendered, assigned={"serve": "0-a"}, rollouts=rollouts)
    return replace(snapshot, revisions=revisions)


ON_A = cluster(nodes=("a",))
ON_BOTH = cluster(nodes=("a", "b"))
WAITS = {
    "ready here": (cluster(service()), ""),
    "starting here": (cluster(service(S.STARTING)), "n0 (starting)"),
    "unhealthy here": (cluster(service(S.UNHEALTHY)), "n0 (unhealthy)"),
    "just exited here": (cluster(service(exit_cause=DEATH)), "n0 (stopping)"),
    "about to restart here": (cluster(service(restart_request=STOP)), "n0 (stopping)"),
    "not installed here": (cluster(), "n0 (not loaded yet)"),
    "failed, needed by no group": (cluster(service(S.FAILED), needed_by=()), ""),
    "failed, needed by another group": (cluster(service(S.FAILED), needed_by=("other",)), ""),
    "ready there": (report(ON_A, "a", S.READY), ""),
    "in its backoff there": (report(ON_A, "a", S.BACKOFF), "a (backoff)"),
    "about to stop there": (report(ON_A, "a", S.READY, should_run=False), "a (stopping)"),
    "not reported there": (add_health(ON_A, "a"), "a (not loaded yet)"),
    "both nodes absent": (ON_BOTH, "a, b (node absent)"),
    "one node absent": (report(ON_BOTH, "a", S.READY), "b (node absent)"),
    "one node fenced": (fence(report(ON_BOTH, "a", S.READY), "b"), ""),
    "the only node fenced": (fence(ON_A, "a"), "a (node fenced)"),
}
NEW_NEEDS = {
    "never ready here": (keep_earlier_revision(cluster(service(S.BACKOFF))), ""),
    "once ready here": (keep_earlier_revision(cluster(service(S.BACKOFF)), good="1-a"), "n0 (backoff)"),
    "never ready there": (keep_earlier_revision(report(ON_A, "a", S.BACKOFF)), ""),
    "not reported there": (keep_earlier_revision(add_health(ON_A, "a")), ""),
    "once ready there": (keep_earlier_revision(report(ON_A, "a", S.BACKOFF, good="1-a")), "a (backoff)"),
    "its node absent": (keep_earlier_revision(ON_A), "a (node absent)"),
}


@pytest.mark.parametrize(("snapshot", "awaited"), NEW_NEEDS.values(), ids=NEW_NEEDS)
def test_an_applied_service_that_cannot_start_delays_no_restart(snapshot, awaited):
    assert list(describe_unready_services("serve", snapshot)) == ([f"{KV} on {awaited}"] if awaited else [])


@pytest.mark.parametrize(("snapshot", "awaited"), WAITS.values(), ids=WAITS)
def test_a_group_waits_for_all_nodes_of_its_service(snapshot, awaited):
    expected = [f"{KV} on {awaited}"] if awaited else []
    assert list(prerequisites.find_unmet(snapshot.groups["serve"], snapshot)) == expected
    assert get_status(snapshot)["groups"]["serve"]["waiting_for"] == expected


@pytest.mark.parametrize("name", ["router", "worker"])
def test_no_other_component_waits_for_a_service(name):
    snapshot = cluster(service(S.FAILED), state=GroupState.RUNNING)
    assert component.find_unready_dependencies(snapshot.components[name], snapshot) == []


def test_a_service_starts_without_etcd_and_the_worker():
    lower = (view("etcd", S.FAILED), view("worker", S.FAILED))
    snapshot = cluster(service(S.CLEANING, cleanup_done=True), *lower, holds_name=False, **NO_ETCD)
    assert component.decide_action(snapshot.components[KV], snapshot).operation is ComponentOperation.START


def test_the_death_of_a_service_stops_only_the_service():
    usual = decide_actions(cluster(service(), state=GroupState.RUNNING))
    snapshot = cluster(service(exit_cause=DEATH), state=GroupState.RUNNING)
    actions = [action for action in decide_actions(snapshot) if action not in usual]
    assert [(action.name, action.operation) for action in actions] == [(KV, ComponentOperation.STOP)]


@pytest.mark.parametrize(("rank", "may_stop"), [(S.STOPPING, False), (S.STOPPED, True)])
def test_a_service_stops_after_the_ranks(rank, may_stop):
    ranks = [view(name, rank) for name in RANKS]
    snapshot = cluster(service(should_run=False, stop_request=STOP), *ranks)
    assert (component.decide_action(snapshot.components[KV], snapshot) is not None) is may_stop


@pytest.mark.parametrize("needed_by", [(), ("serve",)])
def test_a_failed_service_is_shown_while_the_cluster_serves(needed_by):
    snapshot = cluster(service(S.FAILED, cause=DEATH), needed_by=needed_by, state=GroupState.RUNNING)
    overview = build_overview(snapshot)
    assert overview.headline.state is ServingState.SERVING
    assert [(problem.cause.component, problem.blocks) for problem in overview.problems] == [(KV, (KV, *needed_by))]
    assert is_node_ready(snapshot) is (not needed_by)


@pytest.mark.parametrize("state", [S.READY, S.FAILED])
def test_a_node_with_only_services_is_ready_when_they_are(state):
    snapshot = replace(cluster(needed_by=()), components={KV: service(state)}, groups={})
    assert is_node_ready(snapshot) is (state is S.READY)


def test_the_absent_node_of_a_service_blocks_its_group():
    assert [(problem.cause.node, problem.blocks) for problem in build_overview(lose(ON_A, "a")).problems] == [
        ("a", ("serve",))
    ]
