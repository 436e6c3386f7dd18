"""Changes of `etcd.nodes` while the cluster runs, and the recovery from dead members."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from tests.policy.snapshots import snapshot, view
from tests.policy.test_policy_etcd_member import ACTIVE, NONE, OTHERS, SAVED, URLS, Op, decide, entry
from yrnode.explain.incidents.outlook import create_advice
from yrnode.model.action import AcceptRequest
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState, Fence, KnownNames, NodeRegistration, OperatorRequest
from yrnode.model.etcd_member import EtcdMemberEntry, EtcdSearch
from yrnode.model.facts import ComponentView, Connection
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import ComponentRollout, CurrentRevision, RevisionReport, RolloutState
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import decide_request_actions
from yrnode.policy.components import component, etcd_nodes
from yrnode.policy.revisions import etcd_recovery

THREE = dict(list(URLS.items())[:3])
OWN = "7-bbbbbbbb"


def create_snapshot(members: str, ready: str = "", present: str = "", *own: ComponentView, **fields: Any) -> Snapshot:
    """Of node a. Each letter is a node."""

    def register(node: str) -> NodeRegistration:
        components = {"etcd": ComponentRollout(RolloutState(), ComponentState.READY)} if node in ready else {}
        return NodeRegistration(node, health=NodeHealth(revisions=RevisionReport(components=components)))

    nodes = {node: register(node) for node in ready + present}
    cluster = ClusterState(nodes=nodes, current_revision=CurrentRevision(OWN))
    names = KnownNames(component_nodes={"etcd": tuple(members)})
    values = {"node_name": "a", "cluster": cluster, "names": names, "revisions": RevisionView(OWN), **fields}
    return replace(snapshot(*own), **values)


@pytest.mark.parametrize(
    ("listed", "voters", "ready", "present", "new", "problem"),
    [
        ("a", "a", "a", "bc", "abc", ""),
        ("a", "a", "a", "bcde", "abcde", ""),
        ("abc", "abc", "abc", "de", "abcde", ""),
        ("abc", "abc", "abc", "", "cba", ""),
        ("a", "a", "a", "b", "abc", "node c is absent"),
        ("abc", "abc", "ab", "de", "abcde", "the member on c is not ready"),
        # The new node removes the old member itself, so it may come later.
        ("abc", "abc", "ab", "", "abd", ""),
        ("abc", "abc", "abc", "d", "abd", ""),
        ("abc", "abc", "ab", "d", "adc", "the member on c is not ready"),
        ("abcde", "abcde", "abc", "f", "abcdf", ""),
        ("abcde", "abcde", "abe", "f", "abcdf", "the member on c is not ready"),
        ("abc", "abc", "abc", "de", "ade", "b and c would leave together"),
        ("a", "a", "a", "b", "b", "the only member cannot leave a"),
        ("a", "a", "a", "bcd", "bcd", "the only member cannot leave a"),
        ("abc", "abc", "abc", "", "a", "cannot shrink from 3 members to 1"),
        # An earlier change is not complete.
        ("abc", "a", "a", "bc", "a", ""),
        ("abc", "a", "a", "bcd", "dbc", "the only member cannot leave a"),
        ("abc", "ab", "ab", "cd", "abd", ""),
        ("abc", "ab", "ab", "cd", "adc", "the member on b cannot leave"),
        ("abd", "abc", "ab", "e", "aed", "b and c would leave together"),
    ],
)
def test_only_safe_changes_are_accepted(
    listed: str, voters: str, ready: str, present: str, new: str, problem: str
) -> None:
    found = etcd_nodes.find_unsafe_change(list(voters), list(new), create_snapshot(listed, ready, present))
    assert problem in found
    assert bool(found) == bool(problem)


FORMER = entry(3)
LEARNER = entry(2, is_learner=True)


@pytest.mark.parametrize(
    ("members", "fields", "operation", "member"),
    [
        ((entry(1),), {}, Op.ADD_MEMBER, 0),
        ((entry(1), LEARNER), {}, Op.WAIT, 0),
        ((entry(1, peer_urls=("http://10.9.9.9:2380",)),), {}, Op.WAIT, 0),
        ((*OTHERS, FORMER), {}, Op.REMOVE_MEMBER, FORMER.id),
        ((*OTHERS, FORMER), {"responding_members": {FORMER.id}}, Op.ADD_MEMBER, 0),
        ((*OTHERS, entry(3, is_learner=True)), {"responding_members": {FORMER.id}}, Op.REMOVE_MEMBER, FORMER.id),
        # For a replaced node that has returned, its successor is a former member.
        ((*OTHERS, FORMER), {"has_current_revision": False}, Op.WAIT, 0),
        (OTHERS, {"has_current_revision": False}, Op.WAIT, 0),
        # A learner has never voted.
        ((*OTHERS, entry(0, started=False, is_learner=True)), {}, Op.JOIN_CLUSTER, 0),
    ],
)
def test_a_new_member_joins_alone_and_with_the_current_revision(
    members: Sequence[EtcdMemberEntry], fields: dict[str, Any], operation: Op, member: int
) -> None:
    step = decide(NONE, saved_membership=SAVED, active_cluster=replace(ACTIVE, members=tuple(members)), **fields)
    assert (step.operation, step.member_id) == (operation, member)


@pytest.mark.parametrize(
    ("members", "is_current", "expected"),
    [
        (ACTIVE.members, True, None),
        ((entry(0),), True, None),
        ((*OTHERS, FORMER), True, None),
        ((entry(0, is_learner=True), entry(1)), True, (Op.PROMOTE_MEMBER, entry(0).id)),
        ((entry(0, peer_urls=("http://10.9.9.9:2380",)),), True, (Op.UPDATE_MEMBER, entry(0).id)),
        ((*ACTIVE.members, FORMER), True, (Op.REMOVE_MEMBER, FORMER.id)),
        ((*ACTIVE.members, FORMER), False, (Op.WAIT, 0)),
        ((entry(0), entry(1), LEARNER, FORMER), True, (Op.WAIT, 0)),
        ((entry(0), entry(1), FORMER), True, (Op.WAIT, 0)),
    ],
)
def test_a_running_member_completes_the_change(
    members: Sequence[EtcdMemberEntry], is_current: bool, expected: tuple[Op, int] | None
) -> None:
    step = etcd_nodes.decide_running_step("n0", THREE, replace(ACTIVE, members=tuple(members)), is_current)
    assert (step and (step.operation, step.member_id)) == expected


@pytest.mark.parametrize(
    ("members", "ready", "state", "operation"),
    [
        ("abc", "abc", ComponentState.READY, None),
        ("dbc", "bc", ComponentState.READY, None),
        ("dbc", "dbc", ComponentState.READY, ComponentOperation.STOP),
        ("dbc", "bc", ComponentState.CLEANING, ComponentOperation.STOP),
        ("dbc", "bc", ComponentState.BACKOFF, ComponentOperation.STOP),
        ("dbc", "bc", ComponentState.STOPPED, None),
        ("abc", "bc", ComponentState.STOPPED, ComponentOperation.CLEAN),
    ],
)
def test_a_former_member_runs_until_its_successor_is_ready_and_never_starts(
    members: str, ready: str, state: ComponentState, operation: ComponentOperation | None
) -> None:
    own = view("etcd", state)
    action = component.decide_action(own, create_snapshot(members, ready, "", own))
    assert (action and action.operation) is operation


def test_the_nodes_are_current_only_after_etcd_was_read() -> None:
    assert etcd_nodes.has_current_nodes(create_snapshot("a", cluster_synced=True))
    assert not etcd_nodes.has_current_nodes(create_snapshot("a", cluster_synced=False))
    outdated = create_snapshot("a", cluster_synced=True, revisions=RevisionView("6-aaaaaaaa"))
    assert not etcd_nodes.has_current_nodes(outdated)


@pytest.mark.parametrize(
    ("found", "is_provisional", "is_later"),
    [
        ("107-aaaaaaaa", False, True),
        ("6-ffffffff", False, False),
        (OWN, False, False),
        (OWN, True, False),
        ("7-cccccccc", False, True),
        ("7-aaaaaaaa", False, False),
        ("7-aaaaaaaa", True, True),
        ("999999999-aaaaaaaa", False, False),
        ("no revision", True, False),
    ],
)
def test_only_an_etcd_with_a_later_revision_is_a_successor(found: str, is_provisional: bool, is_later: bool) -> None:
    own = create_snapshot("b", revisions=RevisionView(OWN, is_provisional))
    assert etcd_recovery.is_later_revision(found, own) is is_later


@pytest.mark.parametrize(
    ("stored", "found", "fields", "is_successor"),
    [
        (OWN, OWN, {}, False),
        (OWN, "107-aaaaaaaa", {}, True),
        ("8-bbbbbbbb", "8-bbbbbbbb", {}, False),
        ("10-bbbbbbbb", "9-cccccccc", {}, False),
        ("8-bbbbbbbb", "107-aaaaaaaa", {}, True),
        ("8-bbbbbbbb", "8-cccccccc", {}, True),
        ("8-bbbbbbbb", "8-bbbbbbbb", {"cluster_synced": False}, True),
        # The node already reads the successor, but does not have its revision yet.
        ("107-aaaaaaaa", "107-aaaaaaaa", {"etcd_search": EtcdSearch(successor="c")}, True),
        ("999999999-aaaaaaaa", "107-aaaaaaaa", {}, True),
    ],
)
def test_a_member_of_the_own_etcd_is_no_successor(
    stored: str, found: str, fields: dict[str, Any], is_successor: bool
) -> None:
    cluster = ClusterState(current_revision=CurrentRevision(stored))
    own = create_snapshot("abc", **{"cluster": cluster, "cluster_synced": True, **fields})
    assert etcd_recovery.is_successor("c", found, 0, own) is is_successor


@pytest.mark.parametrize(
    ("found", "replacements", "fields", "is_successor"),
    [
        (OWN, 3, {}, True),
        (OWN, 0, {}, False),
        ("6-bbbbbbbb", 3, {}, False),
        (OWN, 3, {"cluster_synced": True}, False),
        (OWN, 3, {"cluster_synced": True, "etcd_search": EtcdSearch(successor="c")}, True),
    ],
)
def test_a_spare_with_more_replacements_is_a_successor(
    found: str, replacements: int, fields: dict[str, Any], is_successor: bool
) -> None:
    own = create_snapshot("bde", **{"cluster_synced": False, **fields})
    assert etcd_recovery.is_successor("c", found, replacements, own) is is_successor


@pytest.mark.parametrize(
    ("members", "silent", "fields", "blocker"),
    [
        ("b", "b", {}, ""),
        ("abc", "bc", {}, ""),
        ("bcd", "bc", {}, ""),
        ("b", "c", {}, "the machine of b responds"),
        ("a", "bc", {}, "the machine of a responds"),
        ("abc", "b", {}, "the machine of a, c responds"),
        ("b", "b", {"etcd_available": True}, "etcd works"),
        ("b", "b", {"revisions": RevisionView(OWN, True)}, "has saved no revision"),
        ("b", "b", {"etcd_search": EtcdSearch(successor="c")}, "yrnode recover-etcd --follow c"),
    ],
)
def test_a_new_etcd_needs_silent_members(members: str, silent: str, fields: dict[str, Any], blocker: str) -> None:
    connections = {node: Connection.NO_ANSWER if node in silent else Connection.REFUSED for node in "bcd"}
    own = create_snapshot(members, **{"etcd_available": False, **fields})
    found = etcd_recovery.find_recovery_blocker(connections, own)
    assert blocker in found
    assert bool(found) == bool(blocker)


def test_the_recovery_is_advised_only_for_lost_members() -> None:
    outage = Cause(Reason.ETCD_UNAVAILABLE, "etcd unreachable")
    own = create_snapshot("b", etcd_available=False)
    assert create_advice(outage, own, "").commands == ()
    advice = create_advice(outage, replace(own, etcd_search=EtcdSearch(lost_members=("b",))), "")
    assert (advice.action_needed, advice.commands) == (True, ("yrnode recover-etcd --confirm-off",))
    assert etcd_recovery.is_cut_off(dict.fromkeys("bc", Connection.NO_ANSWER))
    assert not etcd_recovery.is_cut_off({"b": Connection.NO_ANSWER})
    assert not etcd_recovery.is_cut_off({"b": Connection.NO_ANSWER, "c": Connection.REFUSED})


@pytest.mark.parametrize(
    ("fence", "request_", "stops"),
    [
        (Fence("root", requested_at=100.0, stops_ranks=True), None, True),
        (Fence("root", requested_at=100.0, stops_ranks=True), OperatorRequest(4, requested_at=99.0), True),
        (Fence("root", requested_at=100.0, stops_ranks=True), OperatorRequest(4, requested_at=101.0), False),
        (Fence("root", requested_at=100.0), None, False),
    ],
)
def test_a_former_member_that_returns_stops_its_ranks_once(
    fence: Fence, request_: OperatorRequest | None, stops: bool
) -> None:
    requests = {"a": request_} if request_ else {}
    own = create_snapshot("b", cluster=ClusterState(fences={"a": fence}), operator_requests=requests)
    accepted = [action for action in decide_request_actions(own) if isinstance(action, AcceptRequest)]
    assert [action.request.should_run for action in accepted] == [False] * stops
    for action in accepted:
        later = decide_request_actions(replace(own, operator_requests={"a": action.request}))
        assert not any(isinstance(action, AcceptRequest) for action in later)
