"""What a change of `etcd.nodes` means for the components of a node, and for the rollout."""

from __future__ import annotations

from dataclasses import replace

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.config.diff import diff_clusters
from yrnode.config.fixed_keys import list_fixed_changes
from yrnode.explain.incidents.groups import evaluate_group
from yrnode.explain.incidents.parts import Condition
from yrnode.model.cluster import Fence
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ConfigChange
from yrnode.model.snapshot import NodeAbsence
from yrnode.node.revisions.installation import follow_revisions
from yrnode.policy.revisions.effects import describe_effects
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_order import list_busy_targets

MORE_NODES = {"nodes.d": {"address": "10.0.0.4"}}
THREE = {"etcd.nodes": ["a", "b", "c"]}


def list_pending(two: TwoRevisions) -> dict[str, tuple[ConfigChange, ...]]:
    return {s.name: s.changes for s in list_target_statuses(two.create_snapshot()) if s.is_pending}


def test_new_members_make_only_the_cache_pending() -> None:
    two = TwoRevisions(THREE, {**MORE_NODES, "etcd.nodes": ["a"]})
    old, new = (loaded.cluster for loaded in two.loaded)
    assert list_fixed_changes(old, new) == []
    assert list_pending(two) == {"cache": (ConfigChange("etcd.nodes", ["a"], ["a", "b", "c"]),)}
    assert two.decide_revisions() == {}
    ((_, effect),) = describe_effects(diff_clusters(old, new), two.old, two.create_snapshot())
    assert effect.startswith("b and c join now")
    assert effect.endswith("restart with a rollout of cache")
    # A worker that restarts for another reason gets all endpoints.
    assert "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379" in two.state.components["worker"].spec.argv
    busy = list_busy_targets(list_target_statuses(two.create_snapshot()), ())
    assert [status.label for status in busy] == ["etcd on b", "etcd on c"]


def test_a_cache_that_has_started_with_the_present_members_is_not_pending() -> None:
    two = TwoRevisions(THREE, {**MORE_NODES, "etcd.nodes": ["a"]})
    group = two.state.groups["cache"]
    two.state.restore_group(replace(group, record=replace(group.record, etcd_nodes=("c", "b", "a"))))
    assert list_pending(two) == {}


def test_a_former_member_is_removed_from_the_node_when_it_has_stopped() -> None:
    two = TwoRevisions({"groups.blue.args.max-num-seqs": 3}, {**MORE_NODES, **THREE})
    exchanged = TwoRevisions({"etcd.nodes": ["d", "b", "c"]}, {**MORE_NODES, **THREE}).state.revisions
    two.state.revisions = replace(two.state.revisions, current=exchanged.current, rendered=exchanged.rendered)
    follow_revisions(two.state, 0.0)
    assert two.state.components["etcd"].state is ComponentState.READY
    two.change("etcd", state=ComponentState.STOPPED)
    follow_revisions(two.state, 0.0)
    assert "etcd" not in two.state.components
    follow_revisions(two.state, 0.0)
    assert two.state.revisions.rollouts["etcd"].revision == exchanged.current


def test_a_group_whose_record_was_lost_with_its_fenced_node_is_not_starting() -> None:
    two = TwoRevisions({})
    state = two.state
    two.remove_node("c")
    state.absent_nodes = {"c": NodeAbsence(0.5)}
    state.cluster = replace(state.cluster, records={"blue": state.cluster.records["blue"]})
    assert evaluate_group("green", two.create_snapshot(), (), None).condition is Condition.STARTING
    state.cluster = replace(state.cluster, fences={"c": Fence("root")})
    assert evaluate_group("green", two.create_snapshot(), (), None).condition is Condition.UNREACHABLE
