"""The prefill groups p and q and the decode groups d and e, each on its own node, as the router's node sees them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from tests.policy.incident_snapshots import add_health, get_status
from yrnode.config.layout import list_backends
from yrnode.explain.incidents.overview import build_overview
from yrnode.explain.incidents.present_roles import list_single_points
from yrnode.model.escalation import Escalation
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.routing import BackendStatus, Desired, DesiredBackend, RouterStatus
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components.routers import list_serving_routers
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_plan import plan_rollout
from yrnode.policy.routing.backends import evaluate_backends
from yrnode.policy.routing.route import find_route, list_routes
from yrnode.policy.routing.shared_address import find_unserved_reason

ROLES = {"p": "producer", "q": "producer", "d": "consumer", "e": "consumer"}
TWO_TWO: Edits = {
    "datasystem": False,
    "nodes": {
        name: {"address": f"10.0.0.{at}", "nic": "eth0"} for at, name in enumerate(("a", "np", "nq", "nd", "ne"), 1)
    },
    "groups": {
        name: {"ranks": {f"n{name}": 1}, "model": "m", "role": role, "kv_connector": {"mooncake": {}}}
        for name, role in ROLES.items()
    },
    "router": {"node": "a", "kind": "vllm-router", "prefill": ["p", "q"], "decode": ["d", "e"]},
}
ONE_DECODE: Edits = {"groups.e": None, "router.decode": "d"}
LAYERWISE: Edits = {"router.kind": "layerwise-proxy", "router.script": "/proxy.py"}
TWO_MODELS: Edits = {"groups.q.model": "other", "groups.e.model": "other"}
ENCODER: Edits = {
    **{f"groups.{name}.{key}": None for name in ROLES for key in ("role", "kv_connector")},
    **{f"groups.{name}.args": {"mm-encoder-only": True} for name in "pq"},
    "router": {"node": "a", "kind": "command", "argv": ["proxy"], "groups": list(ROLES)},
}


def create_node(both: Edits, edits: Edits | None = None) -> TwoRevisions:
    return TwoRevisions(edits or {}, {key: value for key, value in TWO_TWO.items() if key not in both} | both)


def fail_groups(node: TwoRevisions, failed: str) -> Snapshot:
    s = node.create_snapshot()
    cluster = s.cluster
    for name in failed:
        cluster = cluster.with_record(name, replace(cluster.records[name].record, state=GroupState.FAILED), 2)
        cluster = cluster.with_phase_report(name, f"n{name}", PhaseReport(1, Phase.CLEAN))
    routed = tuple(name for name in s.router_layout.groups if name not in failed)
    present = DesiredBackend(Desired.PRESENT, "")
    backends = {b.url: BackendStatus(b, present, b.group in routed) for b in list_backends(node.loaded[0].cluster)}
    tested = Escalation(passed_with={"router": node.old})
    s = replace(s, cluster=cluster, router=RouterStatus("vllm-router", "", backends), escalation=tested)
    return add_health(s, "a", routed_groups=routed)


@pytest.mark.parametrize(
    ("both", "failed", "headline", "answering"),
    [
        ({}, "", "SERVING", "de"),
        ({}, "p", "REDUCED: p has failed", "de"),
        ({}, "qd", "REDUCED: q has failed, d has failed", "e"),
        ({}, "pq", "NOT SERVING: p has failed, q has failed", ""),
        ({}, "pde", "NOT SERVING: d has failed, e has failed", ""),
        (ONE_DECODE, "q", "REDUCED: q has failed", "d"),
        (ONE_DECODE, "d", "NOT SERVING: d has failed", ""),
        (LAYERWISE, "q", "NOT SERVING: q has failed", ""),
        (ENCODER, "p", "REDUCED: p has failed", "de"),
        (ENCODER, "de", "NOT SERVING: d has failed, e has failed", ""),
        (TWO_MODELS, "", "SERVING", "d"),
        (TWO_MODELS, "p", "NOT SERVING: p has failed", "e"),
        (TWO_MODELS, "pe", "NOT SERVING: p has failed, e has failed", ""),
    ],
)
def test_the_headline_needs_every_pool_and_the_router_one_model(
    both: Edits, failed: str, headline: str, answering: str
) -> None:
    s = fail_groups(create_node(both), failed)
    route = find_route(s)
    assert get_status(s)["service"]["headline"] == headline
    assert "".join(route.answering if route else ()) == answering
    assert bool(list_serving_routers(s)) is bool(answering)
    assert bool(find_unserved_reason(s.cluster.nodes["a"].health.routed_groups, s)) is not bool(answering)


@pytest.mark.parametrize(("failed", "routes"), [("", ["pd", "qe"]), ("p", ["qe"]), ("e", ["pd"]), ("pe", [])])
def test_each_model_that_serves_has_a_route(failed: str, routes: list[str]) -> None:
    assert ["".join(route.groups) for route in list_routes(fail_groups(create_node(TWO_MODELS), failed))] == routes


@pytest.mark.parametrize(("silent", "removed"), [("p", "p"), ("pd", "pd"), ("pq", ""), ("pqd", "d"), ("pqde", "")])
def test_a_silent_group_leaves_the_router_unless_it_is_the_last_of_its_role(silent: str, removed: str) -> None:
    node = create_node({})
    failures = tuple(ReplicaFailure(name, f"n{name}", Connection.NO_ANSWER) for name in silent)
    backends = list_backends(node.loaded[0].cluster)
    desired = evaluate_backends(backends, replace(node.create_snapshot(), replica_failures=failures))
    assert "".join(b.group for b in backends if desired[b.url].state is Desired.ABSENT) == removed


@pytest.mark.parametrize(
    ("both", "failed", "expected"),
    [
        ({}, "", []),
        ({}, "pe", [("last-replica", ("nq",)), ("last-replica", ("nd",))]),
        (ONE_DECODE, "", [("prefill-decode", ("nd",))]),
        (LAYERWISE, "", [("prefill-decode", ("np", "nq", "nd", "ne"))]),
    ],
)
def test_the_single_points(both: Edits, failed: str, expected: list[tuple[str, tuple[str, ...]]]) -> None:
    s = fail_groups(create_node(both), failed)
    points = list_single_points(build_overview(s), s)
    assert [(point.risk.value, point.nodes) for point in points if point.names] == expected


def change_all(flag: str, groups: str = "pqde") -> Edits:
    return {f"groups.{name}.args": {flag: 64} for name in groups}


@pytest.mark.parametrize(
    ("both", "edits", "failed", "target", "joined", "substitutes"),
    [
        ({}, change_all("max-num-seqs"), "", "p", "", "q"),
        ({}, change_all("max-num-seqs"), "p", "d", "", "e"),
        ({}, change_all("max-num-seqs"), "q", "p", "", ""),
        ({}, change_all("block-size"), "", "p", "deq", ""),
        ({}, {"bin.vllm": "/new/vllm"}, "", "p", "deq", ""),
        ({}, change_all("block-size", "pq"), "", "p", "", "q"),
        (ONE_DECODE, change_all("max-num-seqs", "pqd"), "", "q", "", "p"),
        (ONE_DECODE, change_all("max-num-seqs", "pqd"), "", "d", "", ""),
        (ONE_DECODE | {"groups.p.restart_with": ["d"]}, change_all("max-num-seqs", "p"), "", "p", "d", ""),
        (LAYERWISE, change_all("max-num-seqs", "p"), "", "p", "", ""),
        (TWO_MODELS, change_all("max-num-seqs"), "", "p", "d", ""),
    ],
)
def test_a_group_rolls_out_alone_unless_its_blocks_change_with_those_of_its_peers(
    both: Edits, edits: Edits, failed: str, target: str, joined: str, substitutes: str
) -> None:
    plan = plan_rollout(target, fail_groups(create_node(both, edits), failed))
    assert ("".join(sorted(plan.joined)), "".join(plan.substitutes)) == (joined, substitutes)
    assert plan.has_outage is not bool(substitutes)


@pytest.mark.parametrize(
    ("both", "edits", "pending", "router_restarts"),
    [
        ({}, {"groups.p": None, "router.prefill": "q"}, ["router"], False),
        (ONE_DECODE, {"router.decode": ["d"]}, [], False),
        ({}, {"groups.q.port": 7000}, ["q"], False),
        (LAYERWISE, {"groups.q.port": 7000}, ["q", "router"], True),
        (LAYERWISE, {"groups.p": None, "router.prefill": "q"}, ["router"], True),
        (LAYERWISE, change_all("max-num-seqs", "q"), ["q"], False),
        (
            ENCODER | {"router.kind": "vllm-router", "router.argv": None},
            {"groups.e.model": "x"},
            ["e", "router"],
            True,
        ),
    ],
)
def test_the_router_restarts_only_for_what_its_api_cannot_change(
    both: Edits, edits: Edits, pending: list[str], router_restarts: bool
) -> None:
    node = create_node(both, edits)
    s = node.create_snapshot()
    assert [status.name for status in list_target_statuses(s) if status.is_pending] == pending
    assert s.revisions.needs_restart("router", node.old, node.new) is router_restarts
    assert not plan_rollout("router", s).has_outage
