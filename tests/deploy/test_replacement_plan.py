"""The order in which containers are replaced, its outages, and when a new container has failed.

A node is a letter, and the name of a group consists of its nodes.
"""

from dataclasses import replace

import pytest

from yrnode.deploy.plan.replacement_plan import (
    NO_QUORUM,
    NO_ROUTER,
    NodeChange,
    RoleHealth,
    list_unplanned_outages,
    order_drains,
    plan_rounds,
)
from yrnode.deploy.plan.replacement_status import list_awaited, list_failures


def create_health(groups="a b c", members="abc", routers="abc", down="", idle=""):
    """`|` separates the sets of replicas."""
    sets = [part.split() for part in groups.split("|")]
    names = [name for part in sets for name in part]
    ready = {name for name in names if set(name).isdisjoint(down + idle)}
    members, routers = set(members), set(routers)
    working = ready, members - set(down), routers - set(down)
    return RoleHealth({name: list(name) for name in names}, sets, members, routers, *working, set(idle.split()))


def summarize(planned):
    words = {NO_QUORUM: "quorum", NO_ROUTER: "router"}
    outages = (f" !{words.get(outage) or outage.split()[-1]}" for outage in planned.outages)
    return ">".join(map("".join, planned.batches)) + "".join(outages)


@pytest.mark.parametrize(
    ("nodes", "cluster", "joined", "rounds"),
    [
        ("abc", {}, "", "a, b, c"),
        ("abc", {"members": "a"}, "", "a !quorum, b, c"),
        ("abc", {"members": "ab"}, "", "a !quorum, b !quorum, c"),
        ("abc", {"members": "", "routers": "b"}, "", "a, b !router, c"),
        ("abc", {"groups": "ab c", "routers": "ab"}, "", "a>b, c"),
        ("abc", {"groups": "ab c", "routers": ""}, "", "a>b, c"),
        ("abc", {"groups": "ab c", "routers": "ab", "members": ""}, "", "a>b, c"),
        ("abcde", {"groups": "abcde"}, "", "abcde !abcde !quorum"),
        ("abcde", {"groups": "abcde | f"}, "", "de>a>b>c !abcde"),
        ("abcd", {"groups": "d", "routers": "a"}, "", "abcd !d !quorum"),
        ("ab", {"groups": "ab d", "down": "d"}, "", "a>b !ab"),
        ("abc", {"groups": "ab bc"}, "", "abc !ab !bc !quorum"),
        ("ac", {"groups": "ab bc"}, "", "a, c"),
        ("abc", {"groups": "a b | c"}, "", "a, b, c !c"),
        ("abc", {"groups": "b c"}, "", "b, c, a"),
        ("abcd", {"groups": "a b | c d"}, "", "a, b, c, d"),
        ("abcd", {"groups": "a b | c d"}, "acd bcd", "abcd !a !b !c !d !quorum"),
        ("abc", {"down": "c"}, "", "c, a, b"),
        ("abc", {"groups": "ab c", "down": "b"}, "", "b>a, c"),
        ("ab", {"down": "c", "idle": "c"}, "", "a !quorum, b !quorum"),
        ("abc", {"idle": "a b"}, "", "abc !c !quorum"),
        ("aBC", {"down": "bc"}, "", "bc !quorum, a"),
    ],
)
def test_rounds(nodes, cluster, joined, rounds):
    """The container of a capital letter does not run."""
    changes = [NodeChange(node.lower(), is_running=node.islower()) for node in nodes]
    assert ", ".join(map(summarize, plan_rounds(changes, create_health(**cluster), joined.split()))) == rounds


@pytest.mark.parametrize(
    ("batches", "cluster", "drains"),
    [("abcd", {}, "bcd a"), ("abcd", {"down": "a"}, "acd b"), ("abcd", {"routers": "a"}, "abcd"), ("a b", {}, "a b")],
)
def test_one_router_is_drained_last(batches, cluster, drains):
    assert list(map("".join, order_drains(batches.split(), create_health(**cluster)))) == drains.split()


def test_a_serving_group_that_cannot_start_again_counts_as_an_outage():
    health = replace(create_health("a b"), idle_groups={"a", "b"})
    assert list(map(summarize, plan_rounds([NodeChange("a"), NodeChange("b")], health, ()))) == ["a", "b !b"]


def test_a_drained_replica_waits_only_for_etcd_and_routers():
    [planned] = plan_rounds([NodeChange("a")], create_health(), ())
    assert list_unplanned_outages(planned, planned.batches, create_health(down="bc"), is_drained=True) == [NO_QUORUM]


def test_an_interrupted_round_is_finished_first():
    changes = [NodeChange("a"), NodeChange("b", has_begun=True, has_moves=False), NodeChange("c")]
    first, _ = plan_rounds(changes, create_health("a bc"), ())
    assert (first.nodes, first.batches, first.outages) == (("b", "c"), (("c",),), ())


@pytest.mark.parametrize(
    ("changes", "outages"),
    [
        ({"ready_groups": {"c"}}, []),
        ({"ready_groups": {"a"}}, ["no replica serves in place of a"]),
        ({"ready_members": {"a", "b"}}, [NO_QUORUM]),
        ({"ready_routers": {"a"}}, [NO_ROUTER]),
    ],
)
def test_a_failure_since_the_plan_holds_the_round_back(changes, outages):
    [planned] = plan_rounds([NodeChange("a")], create_health(), ())
    assert list_unplanned_outages(planned, planned.batches, replace(create_health(), **changes)) == outages


@pytest.mark.parametrize(
    ("group", "state", "failures", "problem", "outcome"),
    [
        ("g", "ready", 0, "", "serves"),
        ("g", "starting", 0, "", "waits"),
        ("g", "starting", 1, "", "fails"),
        ("idle", "starting", 1, "", "serves"),
        (None, "backoff", 2, "", "waits"),
        (None, "backoff", 3, "", "fails"),
        ("g", "ready", 0, "wrong-answers 10", "fails"),
        ("g", "unhealthy", 0, "model-collapsed 10", "fails"),
        ("g", "cleaning", 0, "device-busy 09", "waits"),
        ("g", "cleaning", 0, "device-busy 05", "fails"),
    ],
)
def test_when_a_new_container_has_failed(group, state, failures, problem, outcome):
    kind, _, minute = problem.partition(" ")
    failure = {"reason": "exited", "message": "exited", "detail": ""} if failures else None
    component = {"group": group, "state": state, "failures": failures, "last_failure": failure}
    shown = {"node": "a", "component": "c", "kind": kind, "text": kind, "since": f"2026-01-01T00:{minute}:00.000Z"}
    component["fault"] = shown if problem else None
    status = {
        "node": "a",
        "at": "2026-01-01T00:10:00.000Z",
        "components": {"c": {**component, "should_run": True, "checks": {}, "reason": ""}},
        "groups": {group: {"state": "running", "failures": failures}},
        "cluster_groups": {},
    }
    assert any(list_failures(status, ["g"], ())) == (outcome == "fails")
    assert outcome == "fails" or any(list_awaited(status, ["g"], ())) == (outcome == "waits")


@pytest.mark.parametrize(
    ("answers", "waits"),
    [
        ({"status": "unknown", "is_awaited": True}, True),
        ({"status": "unknown", "is_awaited": False}, False),
        ({"status": "fail", "is_awaited": False}, True),
        ({"status": "ok", "is_awaited": False}, False),
    ],
)
def test_only_a_check_of_answers_that_can_test_is_awaited(answers, waits):
    rank = {"group": "g", "state": "ready", "should_run": True, "checks": {"answers": answers}}
    assert any(list_awaited({"components": {"c": rank}, "cluster_groups": {}}, ["g"], ())) is waits
