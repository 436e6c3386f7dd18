"""The effect of an operator's request is shown before it is carried out: on which nodes, and for how long."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.api.fake_node_handle import NOT_DRAINED
from tests.policy.snapshots import ME, TIERS, cluster_state, record, spec
from tests.support.node_state import create_node_state
from yrnode.cli.control import format_impact
from yrnode.model.facts import StartTimes
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentState
from yrnode.node.operator.operator_requests import describe_impact
from yrnode.node.state import NodeState
from yrnode.policy.operator.impact import validate_request
from yrnode.policy.operator.verbs import resolve_request

START_TIMES = {"etcd": 2.0, "worker": 6.0, "rank/serve/0": 100.0, "rank/serve/1": 110.0}
SERVE_NODES = [ME, "n1", "n2"]


@pytest.fixture
def node_state() -> NodeState:
    """Two of the five ranks of `serve` are here. `decode`, with three ranks elsewhere, restarts with it."""
    layouts = {
        "serve": GroupLayout((ME, "n1", "n2"), coupled_groups=("decode",), rank_count=5),
        "decode": GroupLayout(("n3",), coupled_groups=("serve",), rank_count=3),
    }
    made = create_node_state([spec(name) for name in TIERS], 0.0, ME, layouts)
    for name in TIERS:
        set_component(made, name, state=ComponentState.READY)
    made.restore_group(replace(made.groups["serve"], record=record(n=3)))
    made.cluster = cluster_state(made.groups["serve"], {}).with_record("decode", record(n=5), 8)
    made.cluster_synced = True
    made.start_times = StartTimes(START_TIMES, {"serve": 130.0})
    return made


def set_component(node_state: NodeState, name: str, **fields: Any) -> None:
    node_state.adopt_component(replace(node_state.components[name], **fields))


def describe(node_state: NodeState, verb: str, target: str) -> dict[str, Any]:
    request = resolve_request(verb, target, node_state.create_snapshot(0.0))
    return describe_impact(request, validate_request(request), accepted=False)


def format_text(node_state: NodeState, verb: str, target: str) -> str:
    """The impact as the command shows it."""
    return "\n".join(format_impact(describe(node_state, verb, target) | NOT_DRAINED))


def test_a_group_restarts_on_all_its_nodes_with_its_coupled_groups(node_state: NodeState) -> None:
    impact = describe(node_state, "restart", "serve")
    assert set(impact["components"]) == {"rank/serve/0", "rank/serve/1"}
    assert impact["untouched"] == ["etcd", "worker", "router"]
    assert (impact["groups"], impact["coupled_groups"]) == (["serve", "decode"], ["decode"])
    assert impact["nodes"] == [*SERVE_NODES, "n3"]
    assert (impact["ranks"], impact["typical_s"]) == (8, 130.0)
    text = format_text(node_state, "restart", "serve")
    assert all(part in text for part in ("rank/serve/1", "decode", "8 ranks", "n3"))


def test_a_rank_stops_with_its_group(node_state: NodeState) -> None:
    impact = describe(node_state, "stop", "rank/serve/0")
    assert (impact["ranks"], impact["groups"], impact["nodes"]) == (5, ["serve"], SERVE_NODES)
    assert "5 ranks" in format_text(node_state, "stop", "rank/serve/0")


def test_a_single_component_restarts_alone(node_state: NodeState) -> None:
    impact = describe(node_state, "restart", "worker")
    assert (impact["components"], impact["groups"], impact["typical_s"]) == (["worker"], [], 6.0)
    assert impact["untouched"] == ["etcd", "rank/serve/0", "rank/serve/1", "router"]
    assert describe(node_state, "restart", "router")["typical_s"] is None, "no start of it is known"
    assert describe(node_state, "stop", "worker")["typical_s"] is None, "a stop includes no start"
    assert describe(node_state, "start", "worker")["components"] == [], "it runs already"
    assert format_text(node_state, "start", "worker").count("\n") == 0


def test_ranks_may_restart_with_their_worker(node_state: NodeState) -> None:
    set_component(node_state, "worker", spec=replace(spec("worker"), restarts_groups=True))
    impact = describe(node_state, "restart", "worker")
    assert (impact["groups"], impact["ranks"], impact["typical_s"]) == (["serve", "decode"], 8, 136.0)
    assert impact["coupled_groups"] == ["decode"]
    assert describe(node_state, "start", "worker")["groups"] == describe(node_state, "stop", "worker")["groups"] == []


def test_a_pause_applies_to_all_nodes(node_state: NodeState) -> None:
    impact = describe(node_state, "pause", "all")
    assert (impact["groups"], impact["ranks"], impact["nodes"]) == (["serve", "decode"], 8, SERVE_NODES)
    assert "8 ranks" in format_text(node_state, "pause", "all")
    impact = describe(node_state, "pause", "serve")
    assert (impact["groups"], impact["ranks"], impact["nodes"]) == (["serve"], 5, SERVE_NODES)
    assert describe(node_state, "pause", "worker")["groups"] == []


def test_a_resume_names_the_components_that_may_be_restarted_at_once(node_state: NodeState) -> None:
    set_component(node_state, "worker", state=ComponentState.UNHEALTHY)
    set_component(node_state, "router", state=ComponentState.STOPPED, should_run=False)
    assert describe(node_state, "resume", "all")["unhealthy_components"] == ["worker (unhealthy)"]
    assert "worker (unhealthy)" in format_text(node_state, "resume", "all")


def test_a_fence_names_the_groups_that_wait_for_the_node(node_state: NodeState) -> None:
    impact = describe(node_state, "fence", "n2")
    assert (impact["groups"], impact["ranks"], impact["nodes"]) == (["serve"], 5, ["n2"])
    assert "groups that wait for it: serve" in format_text(node_state, "fence", "n2")
