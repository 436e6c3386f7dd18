"""Which nodes are single points of failure, in a cluster file and while parts of the cluster are down."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import NO_ETCD, NODES, cluster, get_status, lose
from tests.policy.replica_snapshots import add_replica
from tests.policy.snapshots import record
from yrnode.cli.control import format_extent
from yrnode.cli.status_summary import format_summary
from yrnode.explain.status.single_points import describe_drain, find_single_points
from yrnode.model.cluster import KnownNames
from yrnode.model.facts import Connection
from yrnode.model.group import GroupState
from yrnode.model.layout import RouterLayout
from yrnode.model.roles import Failures, Roles
from yrnode.model.snapshot import Snapshot

REPLICAS = ("blue", "green")
ROUTERS = RouterLayout(tuple("ac"), REPLICAS, (REPLICAS,), address="10.0.0.100")
TWO_MODELS = replace(
    ROUTERS, groups=(*REPLICAS, "small"), replica_sets=(), decode=("green",), models=(REPLICAS, ("small",))
)
SAFE = Roles(
    nodes=tuple("abcde"),
    etcd=tuple("abc"),
    router=ROUTERS,
    groups={"blue": tuple("ab"), "green": tuple("cd")},
    services={"service/redis": tuple("de")},
)
FIVE_MEMBERS = replace(SAFE, etcd=tuple("abcde"))
THREE_REPLICAS = replace(
    SAFE,
    router=replace(ROUTERS, groups=(*REPLICAS, "red"), replica_sets=((*REPLICAS, "red"),)),
    groups={**SAFE.groups, "red": tuple("de")},
)


def down(component: str, nodes: str) -> Failures:
    return Failures(components=frozenset((component, node) for node in nodes))


@pytest.mark.parametrize(
    ("roles", "failures", "expected"),
    [
        (SAFE, Failures(), {}),
        (Roles(("a",), ("a",), RouterLayout(("a",), ("blue",)), {"blue": ("a",)}), Failures(), {}),
        (replace(SAFE, etcd=("b",)), Failures(), {"only-etcd": "b"}),
        (
            replace(SAFE, etcd=("b",), groups_without_breaker=REPLICAS),
            Failures(),
            {"only-etcd": "b", "no-breaker": "b"},
        ),
        (replace(SAFE, etcd=("b",), groups_without_breaker=("blue",)), Failures(), {"only-etcd": "b"}),
        (replace(SAFE, groups_without_breaker=REPLICAS), Failures(), {}),
        (replace(SAFE, etcd=()), Failures(), {}),
        (SAFE, down("etcd", "a"), {"last-quorum": "bc"}),
        (SAFE, down("etcd", "ab"), {}),
        (FIVE_MEMBERS, down("etcd", "a"), {}),
        (FIVE_MEMBERS, down("etcd", "ab"), {"last-quorum": "cde"}),
        (replace(SAFE, router=replace(ROUTERS, nodes=("e",))), Failures(), {"only-router": "e"}),
        (replace(SAFE, router=replace(ROUTERS, address="")), Failures(), {"no-address": "ac"}),
        (SAFE, down("router", "a"), {"last-router": "c"}),
        (SAFE, down("router", "ac"), {}),
        (replace(SAFE, router=RouterLayout()), Failures(), {"only-replica": "abcd"}),
        (
            replace(SAFE, router=replace(ROUTERS, groups=("blue",), replica_sets=())),
            Failures(),
            {"only-replica": "ab"},
        ),
        (
            replace(SAFE, router=replace(ROUTERS, replica_sets=(), decode=("green",))),
            Failures(),
            {"prefill-decode": "abcd"},
        ),
        (
            replace(SAFE, router=TWO_MODELS, groups={**SAFE.groups, "small": ("e",)}),
            Failures(),
            {"prefill-decode": "abcd", "only-replica": "e"},
        ),
        (replace(SAFE, groups={"blue": tuple("ab"), "green": tuple("bc")}), Failures(), {"shared-node": "b"}),
        (SAFE, Failures(frozenset(["blue"])), {"last-replica": "cd"}),
        (SAFE, Failures(frozenset(REPLICAS)), {}),
        (THREE_REPLICAS, Failures(frozenset(["blue"])), {"last-replica": "d"}),
        (THREE_REPLICAS, Failures(frozenset(["red"])), {}),
        (replace(SAFE, services={"service/redis": ("e",)}), Failures(), {"only-service": "e"}),
        (SAFE, down("service/redis", "e"), {"last-service": "d"}),
    ],
)
def test_the_single_points(roles: Roles, failures: Failures, expected: dict[str, str]) -> None:
    points = find_single_points(roles, failures)
    assert {point.risk.value: "".join(point.nodes) for point in points} == expected
    assert all(point.cure and "{" not in point.text + point.cure for point in points)


def test_hundreds_of_nodes_take_one_short_line() -> None:
    nodes = tuple(f"n{i}" for i in range(256))
    (point,) = find_single_points(Roles(nodes, (), RouterLayout(), {"serve": nodes}))
    assert point.text == "losing one of n0, n1, …, n255 is an outage: there is no replica of serve"


def test_a_drain_stops_ranks_at_once_and_the_rest_only_with_the_machine() -> None:
    roles = replace(SAFE, etcd=("a",), router=replace(ROUTERS, nodes=("a",)))
    points = find_single_points(roles, Failures(frozenset(["green"])))
    off = [
        "switching a off is an OUTAGE: there is no other router",
        "switching a off stops automatic restarts: etcd has no other member",
    ]
    assert describe_drain("a", points, stops_ranks=True) == [
        "this drain is an OUTAGE: no replica is serving except blue",
        *off,
    ]
    assert describe_drain("a", points, stops_ranks=False) == off
    assert describe_drain("c", points, stops_ranks=True) == []


def list_risks(s: Snapshot) -> dict[str, list[str]]:
    return {point["kind"]: point["nodes"] for point in get_status(s)["single_points"]}


def test_the_status_names_those_that_arise_now() -> None:
    members = KnownNames(frozenset(NODES), component_nodes={"etcd": NODES})
    assert "last-quorum" not in list_risks(cluster(names=members))
    assert "last-quorum" not in list_risks(cluster(names=members, **NO_ETCD))
    assert "last-quorum" not in list_risks(lose(cluster(names=members), "n1", Connection.ACCEPTED))
    assert list_risks(lose(cluster(names=members), "n1"))["last-quorum"] == ["n0", "n2"]
    assert list_risks(add_replica(cluster())) == {"only-router": ["r"]}
    assert list_risks(add_replica(cluster(), record(GroupState.FAILED)))["last-replica"] == list(NODES)


@pytest.mark.parametrize(("can_fail_over", "cure"), [(True, "give each role a second group"), (False, "add spares")])
def test_the_advice_for_prefill_and_decode_suits_the_router(can_fail_over: bool, cure: str) -> None:
    router = replace(ROUTERS, replica_sets=(), decode=("green",), can_fail_over=can_fail_over)
    (point,) = find_single_points(replace(SAFE, router=router))
    assert point.cure.startswith(cure)
    assert "layerwise" not in point.cure


def test_the_status_does_not_advise_more_npus() -> None:
    assert any(line.endswith("there is no replica of serve") for line in format_summary(get_status(cluster())))


def test_they_change_neither_the_headline_nor_the_readiness() -> None:
    status = get_status(add_replica(cluster()))
    lines = format_summary(status)
    assert (lines[0], status["ready"], status["problems"]) == ("cluster c: SERVING", True, [])
    assert "  risk     losing r is an outage: there is no other router; set router.nodes and router.address" in lines


def test_the_preview_of_a_fence_does_not_place_all_ranks_on_that_node() -> None:
    impact = {"request": "fence", "nodes": ["n4"], "groups": ["green"], "ranks": 2}
    assert format_extent(impact) == ["  groups that wait for it: green"]
