"""The coordinators of datasystem 0.10: where they run, and when the cache needs others."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory, fail
from yrnode.model.cluster import ClusterState, KnownNames, NodeRegistration, StoredRecord
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupKind, GroupOperation, GroupRecord, GroupState, Phase, PhaseReport
from yrnode.model.layout import GroupLayout
from yrnode.model.lifecycle import ComponentOperation, ComponentState, Tier
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import CheckSpec, ComponentSpec
from yrnode.policy.components import component, coordinators, phase
from yrnode.policy.group import decision
from yrnode.policy.group.cache_nodes import list_recorded_nodes
from yrnode.policy.published_health import find_component_faults

S = ComponentState
START = Cause(Reason.START, "first start")
FAILING = CheckHistory(fail("no response"), consecutive_failures=10, failing=True, passed=True)
CHECKS = (
    CheckSpec("coordinator", period_s=2, timeout_s=8, triggers_restart=False),
    CheckSpec("kv", period_s=1, timeout_s=5),
)


def locate(nodes):
    """Nodes have names of one letter."""
    return {node: f"{node}:31511" for node in nodes}


def running(chosen):
    return GroupRecord(2, GroupState.RUNNING, START, etcd_data_id="x", coordinators=locate(chosen))


STOPPING = replace(running("a"), state=GroupState.STOPPING)


def worker(state=S.READY, release="0.10.1", **fields):
    here = Path("/x")
    spec = ComponentSpec("worker", "worker", Tier.CACHE, ("x",), {}, here, here, cache_group="cache", checks=CHECKS)
    is_new = release == "0.10.1"
    spec = replace(spec, release=release, uses_coordinator=is_new, keeps_state_in_etcd=not is_new)
    checks = {check.name: CheckHistory(passed=True) for check in CHECKS} | fields.pop("checks", {})
    return ComponentView(spec, state, 0.0, checks=checks, **{"group_generation": 2, **fields})


def coordinator(state=S.READY, **fields):
    here = Path("/x")
    spec = ComponentSpec("coordinator", "coordinator", Tier.COORDINATOR, ("x",), {}, here, here, cache_group="cache")
    return ComponentView(spec, state, 0.0, **{"group_generation": 2, **fields})


def clean(view):
    return replace(view, state=S.CLEANING, cleanup_done=True)


def snapshot(record, *views, nodes="abc", etcd="", fenced="", old="", absent="", **fields):
    """Node a at 100 s. `old`: the other nodes with datasystem 0.8."""
    record = replace(record, nodes=tuple(nodes))
    group = GroupView("cache", record, ("worker",), GroupKind.CACHE, tuple(nodes))
    group = replace(group, record_read_at=fields.pop("record_read_at", 0.0))
    layout = GroupLayout(tuple(nodes), is_cache=True, coordinator_addresses=fields.pop("addresses", locate(nodes)))
    components = {view.name: view for view in (worker(), *views)}
    facts = Snapshot(100.0, 0.0, components, {"cache": group}, True, node_name="a", cluster_synced=True)
    names = KnownNames(component_nodes={"etcd": tuple(etcd)})
    facts = replace(facts, synced_at=100.0, group_layouts={"cache": layout}, names=names, **fields)
    present = [node for node in nodes if node not in fenced + absent]
    usual = Phase.READY if record.state is GroupState.RUNNING else Phase.CLEAN
    reports = {n: PhaseReport(2, usual, uses_coordinator=n not in old) for n in present}
    reports["a"] = phase.build_report(group, facts)
    cluster = ClusterState(9, "x", {"cache": StoredRecord(record, 7)}, {"cache": reports})
    registrations = {node: NodeRegistration("i") for node in present}
    return replace(facts, cluster=replace(cluster, nodes=registrations, fences=dict.fromkeys(fenced, FENCE)))


FENCE = StoredRecord(STOPPING, 3)
"""Decisions read only the `mod_revision` of a fence."""


def decide_group(facts):
    return decision.decide_action(facts.groups["cache"], facts)


def decide(name, facts):
    action = component.decide_action(facts.components[name], facts)
    return action and action.operation


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        ({"nodes": "abcd", "etcd": "b"}, "b"),
        ({"nodes": "abcd", "etcd": "bcd"}, "bcd"),
        ({"nodes": "abcdef", "etcd": "abcde"}, "abcde"),
        ({"nodes": "abcd", "etcd": "bcd", "fenced": "c"}, "bcd"),
        ({"nodes": "abc", "etcd": "b", "fenced": "b"}, "a"),
        ({"nodes": "a"}, "a"),
        ({"nodes": "ab"}, "a"),
        ({"nodes": "abcd"}, "abc"),
        ({"nodes": "abcd", "fenced": "b"}, "acd"),
        ({"nodes": "ba", "fenced": "b"}, "a"),
        ({"nodes": "abc", "old": "c"}, "abc"),
        ({"nodes": "abc", "old": "bc"}, ""),
    ],
)
def test_the_start_of_the_cache_stores_its_coordinators(cluster, expected):
    action = decide_group(snapshot(STOPPING, clean(worker()), **cluster))
    assert action.operation is GroupOperation.START
    assert action.record.coordinators == locate(expected)


def test_the_cache_starts_only_when_the_earlier_coordinator_has_ended():
    facts = snapshot(STOPPING, clean(worker()), coordinator(S.STOPPING))
    assert facts.cluster.phase_reports("cache")["a"].phase is Phase.STOPPING
    assert decide_group(facts) is None
    assert decide("coordinator", snapshot(STOPPING, clean(worker()), coordinator())) is ComponentOperation.STOP


def test_the_phase_is_that_of_the_worker():
    def get_phase(*views):
        return snapshot(running("a"), *views).cluster.phase_reports("cache")["a"].phase

    assert get_phase(coordinator(S.BACKOFF)) is Phase.READY
    assert get_phase(worker(S.STOPPED, should_run=False), coordinator()) is Phase.STOPPED


@pytest.mark.parametrize(
    ("chosen", "cluster", "restarts", "pending"),
    [
        ("abc", {"etcd": "abc"}, False, None),
        ("abc", {"etcd": "abc", "fenced": "b"}, False, None),
        ("abc", {"etcd": "abc", "absent": "bc"}, False, None),
        ("a", {"etcd": "abc"}, False, "abc"),
        ("abc", {"nodes": "abd", "etcd": "abd"}, False, "abd"),
        ("abc", {"nodes": "abcd", "etcd": "abd"}, False, "abd"),
        ("abc", {"nodes": "dabc"}, False, None),
        ("abc", {"nodes": "ade", "etcd": "ade"}, True, "ade"),
        ("b", {"nodes": "ab", "fenced": "b"}, True, None),
        ("a", {"nodes": "a", "addresses": {"a": "a:4000"}}, True, None),
    ],
)
def test_the_cache_keeps_its_coordinators_while_a_majority_remains(chosen, cluster, restarts, pending):
    facts = snapshot(running(chosen), **cluster)
    action = decide_group(facts)
    assert (action and action.operation) == (GroupOperation.RESTART if restarts else None)
    change = coordinators.find_outdated_list(running(chosen), facts)
    assert (change and "".join(change.new_value)) == pending


@pytest.mark.parametrize(
    ("record", "read_at", "retries"), [(running("a"), 50.0, False), (STOPPING, 50.0, True), (STOPPING, 5.0, False)]
)
def test_a_failed_coordinator_gets_one_attempt_when_the_cache_restarts(record, read_at, retries):
    facts = snapshot(record, replace(coordinator(S.FAILED), since=10.0), record_read_at=read_at)
    assert decide("coordinator", facts) == (ComponentOperation.FINISH_STOP if retries else None)


@pytest.mark.parametrize(("chosen", "fenced", "expected"), [("a", "", "abc"), ("a", "c", "ab"), ("", "", "ab")])
def test_an_absent_node_that_has_left_needs_a_fence_because_its_worker_would_restore_the_ring(
    chosen, fenced, expected
):
    facts = snapshot(running(chosen), absent="c", fenced=fenced)
    assert "".join(list_recorded_nodes(replace(facts.groups["cache"], nodes=("a", "b")), facts)) == expected


def test_only_a_coordinator_of_the_record_runs():
    assert decide("coordinator", snapshot(running("abc"), clean(coordinator()))) is ComponentOperation.START
    assert decide("coordinator", snapshot(running("bcd"), clean(coordinator()))) is ComponentOperation.STOP


@pytest.mark.parametrize(
    ("own", "waited_s", "starts"),
    [
        (coordinator(S.STARTING), 1, False),
        (coordinator(S.CLEANING), 1, False),
        (coordinator(S.READY), 1, True),
        (coordinator(S.STOPPED, should_run=False), 1, True),
        (coordinator(S.CLEANING), 11, True),
    ],
)
def test_a_worker_lets_its_coordinator_start_first_but_does_not_depend_on_it(own, waited_s, starts):
    facts = snapshot(running("abc"), clean(worker()), own, record_read_at=100.0 - waited_s)
    assert decide("worker", facts) == (ComponentOperation.START if starts else None)


def test_a_failing_worker_is_not_restarted_without_coordinators():
    failing = worker(S.UNHEALTHY, checks={"kv": FAILING})
    assert decide("worker", snapshot(running("b"), failing)) is ComponentOperation.STOP
    failing = worker(S.UNHEALTHY, checks={"kv": FAILING, "coordinator": FAILING})
    assert decide("worker", snapshot(running("b"), failing)) is None


@pytest.mark.parametrize(
    ("release", "chosen", "old", "others"),
    [("0.10.1", "", "bc", "a release before 0.10"), ("0.8.1", "b", "", "0.10 or later")],
)
def test_a_worker_of_the_other_generation_does_not_start(release, chosen, old, others):
    facts = snapshot(running(chosen), clean(worker(release=release)), old=old)
    assert (decide("worker", facts), decide_group(facts)) == (None, None)
    cause = find_component_faults(facts)["worker"].cause
    assert cause.reason is Reason.WRONG_DATASYSTEM
    assert f"has datasystem {release}, but the cache runs {others}" in cause.message


@pytest.mark.parametrize(
    ("cluster", "restarts"), [({}, True), ({"fenced": "c"}, True), ({"absent": "c"}, False), ({"old": "c"}, False)]
)
def test_the_cache_follows_a_release_that_all_nodes_have(cluster, restarts):
    action = decide_group(snapshot(running(""), clean(worker()), **cluster))
    assert (action and action.operation) == (GroupOperation.RESTART if restarts else None)
