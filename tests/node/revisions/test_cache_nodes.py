"""Workers join and leave the running cache."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import RENDERER, Edits, TwoRevisions, load
from yrnode.config.diff import diff_clusters
from yrnode.model.action import ComponentAction, WriteRecords
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.revision import RolloutState
from yrnode.node.revisions.installation import follow_revisions
from yrnode.node.revisions.rendering import render_layouts
from yrnode.policy.plan import decide_actions
from yrnode.policy.revisions.effects import describe_effects
from yrnode.policy.revisions.report import list_target_statuses

NODE_D = {"nodes.d": {"address": "10.0.0.4", "nic": "eth0"}}
ELSEWHERE = {"router.node": "b", "etcd.nodes": ["b"]}
WITHOUT_A = {"nodes.a": None, "groups.blue.ranks": {"b": 1}}


def set_recorded_nodes(two: TwoRevisions, nodes: str) -> None:
    record = replace(two.state.groups["cache"].record, nodes=tuple(nodes))
    two.state.cluster = two.state.cluster.with_record("cache", record, 2)
    two.state.accept_record("cache", record, 0.0)


@pytest.mark.parametrize(
    ("edits", "both", "effect"),
    [
        (NODE_D, {}, "the worker of d joins the running cache"),
        ({"nodes.d": None}, NODE_D, "the worker of d leaves the cache now: its blocks are lost"),
        ({"nodes.b": None, "groups.blue.ranks.b": None}, {}, "the worker of b leaves the cache when b has left blue"),
        ({"spares": None}, {**NODE_D, "spares": ["d"]}, "the worker of d joins the running cache"),
        ({**NODE_D, "spares": ["d"]}, {}, "changes no running process"),
    ],
)
def test_the_preview_names_the_workers_that_change(edits: Edits, both: Edits, effect: str) -> None:
    two = TwoRevisions(edits, both)
    old, new = two.loaded
    assert not next(s for s in list_target_statuses(two.create_snapshot()) if s.name == "cache").is_pending
    before = replace(two.create_snapshot(), group_layouts=render_layouts(old, old).layouts)
    effects = [text for _, text in describe_effects(diff_clusters(old.cluster, new.cluster), two.old, before)]
    assert any(effect in text for text in effects)
    assert not any("rollout of cache" in text for text in effects)


@pytest.mark.parametrize("is_current", [True, False])
def test_a_new_worker_gets_the_settings_of_the_running_cache(is_current: bool) -> None:
    running = load(1, ELSEWHERE, WITHOUT_A, {"datasystem.shared_memory": "64MB", "bin.dscli": "/old/dscli"})
    added = load(2, ELSEWHERE)
    current = added if is_current else load(3, ELSEWHERE, WITHOUT_A)
    (worker,) = RENDERER.render_revision(running, current, [added]).specs
    assert worker.argv[0] == "/old/dscli"
    assert "--shared_memory_size_mb 64 " in " ".join(worker.argv)


def test_a_removed_node_keeps_its_worker_until_its_ranks_are_gone() -> None:
    two = TwoRevisions(WITHOUT_A, ELSEWHERE)

    def is_stopped() -> bool:
        actions = (a for a in decide_actions(two.create_snapshot()) if isinstance(a, ComponentAction))
        return any((action.operation, action.name) == (ComponentOperation.STOP, "worker") for action in actions)

    set_recorded_nodes(two, "abc")
    assert not is_stopped()
    record = replace(two.state.groups["blue"].record, rollout=RolloutState(two.new), nodes=("b",))
    two.state.cluster = two.state.cluster.with_record("blue", record, 2)
    two.state.accept_record("blue", record, 0.0)
    two.change("rank/blue/0", state=ComponentState.STOPPED)
    follow_revisions(two.state, 1.0)
    assert is_stopped()
    set_recorded_nodes(two, "bc")
    follow_revisions(two.state, 1.0)
    assert "worker" in two.state.components
    two.change("worker", state=ComponentState.STOPPED)
    follow_revisions(two.state, 1.0)
    assert "worker" not in two.state.components


@pytest.mark.parametrize(
    ("recorded", "phase_of_d", "written"),
    [
        ("abc", None, []),
        ("ab", None, ["abc"]),
        ("abcd", Phase.READY, []),
        ("abcd", Phase.STOPPING, []),
        ("abcd", Phase.STOPPED, ["abc"]),
        ("abcd", None, ["abc"]),
    ],
)
def test_the_record_follows_the_workers(recorded: str, phase_of_d: Phase | None, written: list[str]) -> None:
    two = TwoRevisions({"nodes.d": None}, NODE_D)
    set_recorded_nodes(two, recorded)
    if phase_of_d is None:
        two.remove_node("d")
    else:
        two.state.cluster = two.state.cluster.with_phase_report("cache", "d", PhaseReport(1, phase_of_d, two.old))
    records = [action.record for action in decide_actions(two.create_snapshot()) if isinstance(action, WriteRecords)]
    assert ["".join(record.nodes) for record in records] == written
    assert all(record.generation == 1 for record in records)
