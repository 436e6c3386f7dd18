"""The replica green is ready, but one of the routers r and s cannot connect to it."""

from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import NO_ETCD, add_health, cluster, get_status
from tests.policy.snapshots import ME
from tests.policy.test_policy_escalation import REPLICAS, create_service, fail_test, settle
from tests.policy.test_policy_replicas import BOTH, DRAINING, UP, add_green
from yrnode.explain.incidents.node_health import build_health
from yrnode.explain.incidents.unreachable_ranks import detect_unreachable_ranks, update_unreachable_times
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.group import Phase
from yrnode.model.incident import NodeTime, Problem

ADDRESS = "192.0.2.9"
REMOVED = {"routed_groups": ("serve",), "unreachable_replicas": ("green",)}
KEPT = {"routed_groups": BOTH, "unreachable_replicas": ("green",)}
NOT_YET_ADDED = {"routed_groups": ("serve",)}
REDUCED = "REDUCED: green is unreachable (not in the router)"
SILENT = ReplicaFailure("green", "n2", Connection.NO_ANSWER, address="192.0.2.2:6600", is_api_port=True)
REFUSED = replace(SILENT, connection=Connection.REFUSED)


def create_routers(holder, address=ADDRESS, **health_of_s):
    s = add_green(UP, Phase.READY)
    s = replace(s, router_layout=replace(s.router_layout, nodes=("r", "s"), address=address))
    s = add_health(s, "r", routed_groups=BOTH, holds_router_address=holder == "r")
    return add_health(s, "s", holds_router_address=holder == "s", **health_of_s)


@pytest.mark.parametrize(
    ("s", "headline"),
    [
        (create_routers("s", **REMOVED), REDUCED),
        (create_routers("", address="", **REMOVED), REDUCED),
        (create_routers("s", **KEPT), "REDUCED: green is unreachable (from the router)"),
        (create_routers("r", **REMOVED), "SERVING"),
        (create_routers("r", **KEPT), "SERVING"),
        (create_routers("", **REMOVED), "SERVING"),
        (create_routers("s", **NOT_YET_ADDED), "SERVING"),
        (create_routers("", address="", **NOT_YET_ADDED), "SERVING"),
        # Only the router's test request shows whether its open connections still work.
        (
            create_routers("s", routed_groups=BOTH, unreachable_replicas=BOTH),
            "REDUCED: serve is ready, green is ready (but unreachable from the router)",
        ),
    ],
)
def test_the_headline_follows_the_router_that_clients_use(s, headline):
    assert get_status(s)["service"]["headline"] == headline


def fail_probes(failure, seconds=20, phase=Phase.READY, s=UP):
    s = replace(add_green(s, phase), replica_failures=(failure,))
    return replace(s, unreachable_since=update_unreachable_times(s), now=s.now + seconds)


@pytest.mark.parametrize(
    ("s", "detail"),
    [
        (fail_probes(SILENT), "node n2 does not respond at 192.0.2.2:6600"),
        (fail_probes(replace(SILENT, has_answered=False)), "node n2 does not respond at 192.0.2.2:6600"),
        (fail_probes(REFUSED), "a rank on n2 refuses connections at 192.0.2.2:6600"),
        (fail_probes(replace(SILENT, has_answered=False, is_api_port=False)), ""),
        (fail_probes(SILENT, seconds=6), ""),
        (fail_probes(REFUSED, phase=Phase.STARTING), ""),
        (add_green(fail_probes(REFUSED, phase=Phase.STARTING), Phase.READY), ""),
        (fail_probes(REFUSED, s=DRAINING), ""),
        (fail_probes(SILENT, s=cluster(**NO_ETCD)), ""),
    ],
)
def test_only_a_lasting_failure_of_a_ready_replica_is_reported(s, detail):
    assert "".join(problem.cause.detail for problem in detect_unreachable_ranks(s).values()) == detail
    assert build_health(s).unreachable_replicas == (("green",) if detail else ())


def test_an_outage_of_etcd_ends_the_problem_only_with_the_failure():
    s = replace(fail_probes(SILENT), **NO_ETCD)
    assert update_unreachable_times(s) == {"green": 100.0}
    assert update_unreachable_times(replace(s, replica_failures=())) == {}
    assert update_unreachable_times(replace(fail_probes(SILENT, seconds=2), **NO_ETCD)) == {}


@pytest.mark.parametrize(("groups", "restarts"), [(("pre",), True), (("pre", "dec"), False)])
def test_no_escalation_restarts_what_the_router_cannot_reach(groups, restarts):
    s = replace(create_service(REPLICAS), replica_failures=tuple(replace(SILENT, group=name) for name in groups))
    assert bool(settle(fail_test(s, ranks_fail=1)).escalation.steps) is restarts


@pytest.mark.parametrize("is_published", [True, False])
def test_one_problem_advises_no_restart_even_if_the_node_has_not_published_it(is_published):
    (found,) = detect_unreachable_ranks(fail_probes(SILENT)).values()
    problems = (Problem(replace(found.cause, node="s"), NodeTime(ME)),) if is_published else ()
    s = replace(create_routers("s", problems=problems, **REMOVED), unrouted_since={"s": 70.0})
    (problem,) = get_status(s)["problems"]
    assert (problem["kind"], problem["advice"]["commands"]) == ("rank-unreachable", [])
    assert "firewall" in problem["advice"]["text"]
