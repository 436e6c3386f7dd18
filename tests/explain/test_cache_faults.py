"""What a faulty cache worker means for ranks with and without a circuit breaker, in the status and for restarts."""

from dataclasses import replace

import pytest

from tests.api.fake_node_handle import NOT_DRAINED
from tests.policy.incident_snapshots import NO_ETCD, change_cluster, get_status
from tests.policy.snapshots import FAILING, ME, RANKS, snapshot, spec, view
from tests.policy.test_policy_delivery import client_errors
from tests.policy.test_policy_hang import create, missed, stalled
from yrnode.cli.control import format_impact
from yrnode.explain.incidents.cache_stalls import add_stall
from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.check_result import fail, ok, unknown
from yrnode.model.cluster import NodeRegistration
from yrnode.model.etcd_member import EtcdSearch
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.incident import NodeHealth
from yrnode.model.layout import GroupLayout, RouterLayout
from yrnode.model.routing import RouterStatus
from yrnode.node.operator.operator_requests import describe_impact
from yrnode.policy.operator.impact import compute_impact
from yrnode.policy.operator.verbs import resolve_request
from yrnode.policy.published_health import build_health
from yrnode.policy.ranks.delivery import find_fault

RANK = RANKS[0]
CLOSED, OPEN, MISSING = BreakerReport(), BreakerReport(is_open=True), BreakerReport(defect="not loaded")
LAYOUTS = {
    "cache": GroupLayout((ME, "n1"), is_cache=True),
    "serve": GroupLayout((ME,), rank_count=2, stores_in_workers=True),
}
LOST_WITH_ETCD = {**NO_ETCD, "etcd_status_since": 10.0, "etcd_search": EtcdSearch(lost_members=("n1",))}


def build_snapshot(rank, *others, **fields):
    return snapshot(rank, view(RANKS[1], breaker=CLOSED), *others, **{"group_layouts": LAYOUTS, **fields})


@pytest.mark.parametrize(
    ("breaker", "error_at", "canary", "state", "effect"),
    [
        (OPEN, 99.0, missed(1), "serving", "serve without the external cache"),
        (None, 60.0, unknown("no token", no_verdict=1), "not-serving", "may stall"),
        (MISSING, 60.0, missed(1), "not-serving", "may stall"),
        (None, 60.0, ok("its lookups fail at once"), "serving", "may stall"),
        (None, 20.0, unknown("only a queue", no_verdict=1), "serving", "may stall"),
    ],
)
def test_the_headline_after_the_loss_of_a_worker_with_etcd(breaker, error_at, canary, state, effect):
    evidence = add_stall(FeatureEvidence(Feature.CACHE, last_at=error_at), create(RANK, canary=canary), 80.0)
    s = build_snapshot(view(RANK, breaker=breaker, features={Feature.CACHE: evidence}), **LOST_WITH_ETCD)
    status = get_status(s)
    assert status["service"]["state"] == state
    assert effect in status["problems"][0]["detail"]
    assert not build_health(s).problems


@pytest.mark.parametrize(
    ("breaker", "lost", "state"),
    [(OPEN, ("n1",), "reduced"), (None, ("n1",), "not-serving"), (None, ("n1", "n2"), "unknown")],
    ids=["it serves", "it stalls", "it may be cut off itself"],
)
def test_the_headline_of_the_surviving_replica(breaker, lost, state):
    evidence = FeatureEvidence(Feature.CACHE, last_at=99.0, stalled_at=99.0)
    s = replace(
        build_snapshot(view(RANK, breaker=breaker, features={Feature.CACHE: evidence}), **LOST_WITH_ETCD),
        etcd_search=EtcdSearch(lost_members=lost),
        group_layouts={**LAYOUTS, "far": GroupLayout(lost, rank_count=2)},
        router_layout=RouterLayout((ME,), ("serve", "far"), (("serve", "far"),)),
        router=RouterStatus("relay", ""),
    )
    assert get_status(s)["service"]["state"] == state


@pytest.mark.parametrize(
    ("breaker", "checks", "fields", "is_excused"),
    [
        (None, {}, {}, False),
        (None, {"peers": FAILING}, {}, True),
        (None, {}, LOST_WITH_ETCD, True),
        (None, {}, {"last_ready_at": {"cache": 50.0}}, True),
        (None, {}, {"last_ready_at": {"cache": 30.0}}, False),
        (OPEN, {"peers": FAILING}, {}, False),
    ],
)
def test_the_worker_of_another_node_excuses_a_rank_without_a_breaker(breaker, checks, fields, is_excused):
    rank = replace(create(RANK, uses_cache=True, progress=stalled(200), canary=missed(9)), breaker=breaker)
    cause = find_fault(rank, build_snapshot(rank, view("worker", checks=checks), **fields))
    assert ("worker of another node" in cause.detail, cause.is_failure) == (is_excused, not is_excused)


@pytest.mark.parametrize(
    ("breaker", "failed_at", "is_fault"), [(CLOSED, 90, False), (CLOSED, 60, True), (None, 90, True)]
)
def test_failed_loads_do_not_make_a_rank_with_a_breaker_unhealthy(breaker, failed_at, is_fault):
    rank = create(RANK, uses_cache=True, progress=client_errors(200, succeeded_before=1))
    evidence = FeatureEvidence(Feature.CACHE, refuted_at=failed_at)
    rank = replace(rank, breaker=breaker, features={Feature.CACHE: evidence})
    assert (find_fault(rank, build_snapshot(rank)) is not None) is is_fault


@pytest.mark.parametrize(("breaker", "is_fault"), [(OPEN, False), (CLOSED, True)])
def test_lost_test_prompts_restart_no_busy_rank_whose_breaker_is_open(breaker, is_fault):
    busy = ok("some make progress", backlog_s=900, stall_limit_s=180)
    rank = replace(create(RANK, uses_cache=True, progress=busy, cache=fail("timed out", lost=3)), breaker=breaker)
    assert (find_fault(rank, build_snapshot(rank)) is not None) is is_fault


@pytest.mark.parametrize("verb", ["stop", "restart"])
@pytest.mark.parametrize(
    ("breaker", "reported", "stalling"),
    [
        (CLOSED, (), []),
        (MISSING, (), ["serve"]),
        (None, ("far",), ["serve", "far"]),
        (CLOSED, ("far",), ["far"]),
    ],
)
def test_the_impact_of_a_worker_names_the_groups_of_all_nodes(verb, breaker, reported, stalling):
    layouts = {**LAYOUTS, "far": GroupLayout(("n1",), stores_in_workers=True), "plain": GroupLayout(("n1",))}
    worker = view("worker", spec=replace(spec("worker"), cache_group="cache"))
    s = build_snapshot(view(RANK, breaker=breaker), worker, group_layouts=layouts)
    other = NodeRegistration("i", health=NodeHealth(groups_without_breaker=reported))
    request = resolve_request(verb, "worker", change_cluster(s, nodes={"n1": other}))
    title, *_, own, far = format_impact(
        describe_impact(request, compute_impact(request), accepted=False) | NOT_DRAINED
    )
    assert title.endswith("does not affect etcd, router")
    for name, line in (("serve", own), ("far", far)):
        assert line.startswith(f"  {name}: ")
        assert ("may stall" if name in stalling else "served without the cache") in line
        assert ("wrong responses" in line) is (name in stalling)
    assert ("serve" in build_health(s).groups_without_breaker) is ("serve" in stalling)
