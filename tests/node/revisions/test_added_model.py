"""A second model is added beside one that serves, as node a sees it. Its router is the first to change."""

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.explain.incidents.headline import evaluate_headline
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.parts import Condition, HeadlinePart
from yrnode.explain.incidents.routers import list_unrouted_nodes
from yrnode.explain.incidents.serving_level import observe_serving
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ComponentRollout, RolloutState

OLD_GROUPS = ("blue", "green")
ROUTERS = {"router": {"nodes": ["a", "b"], "kind": "vllm-router", "groups": OLD_GROUPS}}
SMALL = {"nodes.d": {"address": "10.0.0.4", "nic": "eth0"}, "groups.small": {"ranks": {"d": 1}, "model": "small"}}


def start_small(two, phase, *, has_served):
    two.run({"small": RolloutState(two.new, good=two.new if has_served else "")})
    two.state.cluster = two.state.cluster.with_phase_report("small", "d", PhaseReport(1, phase, two.new))


def restart_first_router(phase, *, is_new):
    """The router on b has only the old groups. Unless the model `is_new`, it should have all."""
    two = TwoRevisions(SMALL | {"router.groups": [*OLD_GROUPS, "small"]}, ROUTERS)
    before = two.old if is_new else two.new
    two.state.set_rollout("router", RolloutState(two.new, good=before))
    start_small(two, phase, has_served=phase is Phase.READY or not is_new)
    two.change("router", state=ComponentState.STARTING)
    nodes = two.state.cluster.nodes
    router = ComponentRollout(RolloutState(before, good=before), ComponentState.READY)
    health = replace(nodes["b"].health, revisions=replace(nodes["b"].health.revisions, components={"router": router}))
    two.state.cluster = replace(two.state.cluster, nodes={**nodes, "b": replace(nodes["b"], health=health)})
    return two.create_snapshot()


def observe(snapshot):
    overview = build_overview(snapshot)
    found = observe_serving(overview, snapshot)
    return overview.headline.state.value, found.level.value, found.is_planned


@pytest.mark.parametrize(
    ("phase", "is_new", "expected"),
    [
        (Phase.READY, True, ("reduced", "reduced", True)),
        (Phase.STARTING, True, ("reduced", "reduced", True)),
        (Phase.READY, False, ("starting", "not-serving", False)),
        (Phase.STARTING, False, ("starting", "not-serving", True)),
    ],
)
def test_only_a_model_that_has_served_can_have_an_outage(phase, is_new, expected):
    assert observe(restart_first_router(phase, is_new=is_new)) == expected


@pytest.mark.parametrize("is_new", [True, False])
def test_a_router_that_waits_for_its_rollout_lacks_no_group(is_new):
    assert ("b" in list_unrouted_nodes(restart_first_router(Phase.READY, is_new=is_new))) is not is_new


@pytest.mark.parametrize(("has_served", "level"), [(False, "reduced"), (True, "not-serving")])
def test_the_same_holds_without_a_router(has_served, level):
    two = TwoRevisions(SMALL, {"router": None})
    start_small(two, Phase.STARTING, has_served=has_served)
    assert observe(two.create_snapshot())[1] == level


@pytest.mark.parametrize("has_router", [True, False])
@pytest.mark.parametrize(("old_model", "state"), [("small", "starting"), ("retired", "reduced")])
def test_a_model_whose_only_group_is_swapped_has_an_outage(old_model, state, has_router):
    before = {"groups.green": {"ranks": {"c": 1}, "model": old_model}} | ({} if has_router else {"router": None})
    routed = {"router.groups": ["blue", "small"]} if has_router else {}
    two = TwoRevisions(SMALL | {"groups.green": None} | routed, before)
    two.state.set_rollout("router", RolloutState(two.new, good=two.old))
    start_small(two, Phase.STARTING, has_served=False)
    parts = dict.fromkeys(["blue", "router"] if has_router else ["blue"], HeadlinePart(Condition.READY))
    headline = evaluate_headline(parts | {"small": HeadlinePart(Condition.STARTING)}, two.create_snapshot())
    assert headline.state.value == state
