"""The order of `yrnode rollout`, and the targets that it skips or waits for."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.revision import ComponentRollout, RolloutState
from yrnode.model.rollout_target import RolloutProgress, TargetStatus
from yrnode.node.revisions.installation import follow_revisions
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_order import list_busy_targets, order_named_targets, order_pending_targets
from yrnode.policy.revisions.rollout_plan import evaluate_earlier_steps, plan_rollout

TIERS = {"etcd": Tier.ETCD, "cache": Tier.CACHE, "redis": Tier.SERVICE, "router": Tier.ROUTER}
REPLICAS = ("blue", "green")


def parse(text: str) -> list[TargetStatus]:
    """Each word is `name[@node][:property...]`. Without properties, the target is pending and ready."""
    statuses = []
    for word in text.split():
        label, *properties = word.split(":")
        name, _, node = label.partition("@")
        status = TargetStatus(
            name=name,
            node=node,
            tier=TIERS.get(name, Tier.ENGINE),
            rollout=RolloutState(attempt=int("attempted" in properties)),
            progress=next((each for each in RolloutProgress if each.value in properties), RolloutProgress.READY),
            is_pending="current" not in properties,
            is_removed="removed" in properties,
            has_returned="returned" in properties,
        )
        statuses.append(status)
    return statuses


def name_steps(statuses: list[TargetStatus]) -> str:
    return " ".join(status.label.replace(" on ", "@") for status in statuses)


@pytest.mark.parametrize(
    ("targets", "steps", "returned", "held"),
    [
        ("router blue redis@a cache etcd@a etcd@b", "etcd@a etcd@b cache redis@a blue router", "", ""),
        ("cache:current blue:current router", "router", "", ""),
        ("blue green:failing", "green blue", "", ""),
        ("redis@a redis@b:failing", "redis@b redis@a", "", ""),
        ("redis@a:removed redis@b blue router", "redis@b blue router redis@a", "", ""),
        ("blue:removed:current green", "green", "", ""),
        ("blue:returned green red router", "red", "blue", "green router"),
        ("red:returned blue router", "blue", "red", "router"),
        ("redis@a:removed blue:returned", "", "blue", "redis"),
        ("redis@a:returned redis@b redis@c:removed blue", "blue", "redis", ""),
        ("etcd@a:returned etcd@b cache:returned blue router", "blue router", "etcd cache", ""),
    ],
)
def test_pending_targets_are_ordered_or_skipped(targets: str, steps: str, returned: str, held: str) -> None:
    order = order_pending_targets(parse(targets), REPLICAS)
    assert (name_steps(order.steps), order.returned, order.held) == (steps, returned.split(), held.split())


@pytest.mark.parametrize(
    ("targets", "names", "steps"),
    [
        ("cache blue router", "router cache router", "router cache"),
        ("blue:returned green:current", "green blue", "blue"),
        ("blue:removed:current", "blue", "blue"),
        ("redis@a:removed redis@b redis@c:current", "redis", "redis@b redis@a"),
    ],
)
def test_named_targets_keep_their_order(targets: str, names: str, steps: str) -> None:
    assert name_steps(order_named_targets(parse(targets), names.split())) == steps


@pytest.mark.parametrize(
    ("targets", "busy"),
    [
        ("blue:requested green", "blue"),
        ("red:starting:current:attempted", "red"),
        ("red:starting:current green", ""),
        ("blue:starting:current green", "blue"),
        ("blue:starting:current green:failing", ""),
        ("blue:starting:returned green", "blue"),
        ("blue:starting:attempted green", ""),
        ("blue:failing:current:attempted green", ""),
    ],
)
def test_a_rollout_waits_for_an_earlier_one_and_for_a_starting_replica(targets: str, busy: str) -> None:
    assert name_steps(list_busy_targets(parse(targets), REPLICAS)) == busy


# The steps of a rollout of several routers, as node a plans them. Its own router and that of b run revision 1.


SEVERAL: Edits = {"router.node": None, "router.nodes": ["a", "b"]}
FLAG: Edits = {"router.args": {"policy": "random"}}
BOTH = ("blue", "green")


def report_router(node: TwoRevisions, name: str, revision: str, routed: tuple[str, ...]) -> None:
    cluster = node.state.cluster
    health = cluster.nodes[name].health
    components = {ROUTER: ComponentRollout(RolloutState(revision), ComponentState.READY, should_run=True)}
    health = replace(health, routed_groups=routed, revisions=replace(health.revisions, components=components))
    node.state.cluster = replace(cluster, nodes={**cluster.nodes, name: replace(cluster.nodes[name], health=health)})
    follow_revisions(node.state, 0.0)


def create_node(edits: Edits, both: Edits = SEVERAL, routed: tuple[str, ...] = BOTH) -> TwoRevisions:
    node = TwoRevisions(edits, both)
    for name in "ab":
        report_router(node, name, node.old, routed)
    return node


@pytest.mark.parametrize(
    ("edits", "other_routes", "pending", "has_outage"),
    [
        (FLAG, BOTH, ["a", "b"], False),
        (FLAG, (), ["a", "b"], False),
        ({"router.relay.max_wait": "5m"}, BOTH, ["a", "b"], False),
        ({"router.relay.max_wait": "5m"}, (), ["a", "b"], True),
        ({"router.groups": ["green"]}, (), ["a", "b"], False),
        ({"router.port": 8001}, BOTH, ["a", "b"], True),
        ({"router.nodes": ["b"]}, BOTH, ["a"], False),
        ({"router.nodes": ["b"]}, (), ["a"], True),
        ({"router.nodes": ["a", "b", "c"]}, (), [], False),
    ],
)
def test_a_router_stops_without_an_outage_while_another_serves(
    edits: Edits, other_routes: tuple[str, ...], pending: list[str], has_outage: bool
) -> None:
    node = create_node(edits)
    report_router(node, "b", node.old, other_routes)
    snapshot = node.create_snapshot()
    routers = [status for status in list_target_statuses(snapshot) if status.name == ROUTER]
    assert [status.node for status in routers if status.is_pending] == pending
    assert plan_rollout(ROUTER, snapshot, "a").has_outage is has_outage


@pytest.mark.parametrize("had_tls", [False, True])
def test_turning_tls_on_is_an_outage_and_other_files_are_none(had_tls: bool) -> None:
    relay = {"tls": {"cert": "/old.crt", "key": "/old.key"}} if had_tls else True
    edits = {"router.relay": {"tls": {"cert": "/new.crt", "key": "/new.key"}}}
    snapshot = create_node(edits, {**SEVERAL, "router.relay": relay}).create_snapshot()
    assert [status.node for status in list_target_statuses(snapshot) if status.is_pending] == ["a", "b"]
    assert plan_rollout(ROUTER, snapshot, "a").has_outage is not had_tls


@pytest.mark.parametrize(("routed", "awaited"), [((), ["router on b to become ready"]), (("green",), [])])
def test_the_next_router_waits_until_the_last_one_has_backends(routed: tuple[str, ...], awaited: list[str]) -> None:
    node = create_node({"router.groups": ["green"]}, {**SEVERAL, "router.groups": ["blue"]}, ("blue",))
    report_router(node, "b", node.new, routed)
    snapshot = node.create_snapshot()
    assert evaluate_earlier_steps(plan_rollout(ROUTER, snapshot, "a"), snapshot) == ([], awaited)


def test_a_node_without_a_router_follows_the_groups_that_the_routers_have() -> None:
    node = TwoRevisions({"router.groups": ["green"]}, {"router.node": None, "router.nodes": ["b", "c"]})
    report_router(node, "b", node.old, BOTH)
    assert ROUTER not in node.state.components
    assert (node.state.router_layout.nodes, node.state.router_layout.groups) == (("b", "c"), BOTH)
    report_router(node, "b", node.new, ("green",))
    assert node.state.router_layout.groups == ("green",)
