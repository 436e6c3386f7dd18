"""The steps of a rollout of several routers, as node a plans them. Its own router and that of b run revision 1."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ComponentRollout, RolloutState
from yrnode.node.revisions.installation import follow_revisions
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_plan import evaluate_earlier_steps, plan_rollout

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
        (FLAG, (), ["a", "b"], True),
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
    assert [status.node for status in list_target_statuses(snapshot) if status.is_pending] == pending
    assert plan_rollout(ROUTER, snapshot, "a").has_outage is has_outage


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
