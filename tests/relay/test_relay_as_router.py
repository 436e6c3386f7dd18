"""`router.kind: relay`: its cluster file, its component, its rollouts and its list of ranks."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.node.revisions.two_revisions import TwoRevisions, load
from yrnode.config.layout import list_backends
from yrnode.model.cluster import NodeRegistration
from yrnode.model.errors import UsageError
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentState
from yrnode.model.revision import ComponentRollout, RevisionReport, RolloutState
from yrnode.model.routing import Desired, DesiredBackend
from yrnode.model.snapshot import NodeView
from yrnode.node.routing.relay_routes import build_routes
from yrnode.node.routing.router_access import list_lagging_routers, list_live_clients
from yrnode.policy.revisions.rollout_plan import plan_rollout
from yrnode.policy.routing.backends import select_relay_backends

KIND = {"router.kind": "relay"}
STAGES = {"router.groups": None, "router.prefill": "blue", "router.decode": "green"}
PRESENT = DesiredBackend(Desired.PRESENT, "")
ABSENT = DesiredBackend(Desired.ABSENT, "")
UNDECIDED = DesiredBackend(Desired.UNCHANGED, "")
STALLED = DesiredBackend(Desired.ABSENT, "", substitutes=("green",))


def test_the_relay_is_the_only_component_of_the_router():
    components = TwoRevisions({}, KIND).state.components
    spec = components["router"].spec
    assert "relay" not in components
    assert json.loads(spec.argv[-1])["router_url"] == ""
    assert [check.name for check in spec.checks] == ["process", "relay", "completion"]
    assert spec.checks[-1].params["url"] == "http://10.0.0.1:8000"
    assert components["rank/blue/0"].spec.resumption


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({"router.args.port": 9}, "router.args: kind: relay runs no second program"),
        ({"router.env.A": "1"}, "router.env: kind: relay runs no second program"),
        ({"router.health": "/up"}, "router.health: kind: relay runs no second program"),
        ({"router.relay.router_port": 6600}, "router.relay.router_port: kind: relay runs no second program"),
        ({"router.relay": False}, "router.relay: the relay cannot be off"),
        ({"router.script": "/proxy.py"}, "router.script: only the kinds"),
        ({"router.argv": ["r"]}, "router.argv: only kind: command"),
    ],
)
def test_what_does_not_fit_gets_one_line(edits, text):
    with pytest.raises(UsageError, match=text) as error:
        load(1, KIND, edits)
    assert len(error.value.lines) == 1


@pytest.mark.parametrize(
    ("edits", "restarts"),
    [
        ({"router.groups": ["blue"]}, False),
        ({"groups.green.args.served-model-name": ["other", "alias"]}, False),
        ({"env.VLLM_API_KEY": "new"}, False),
        ({"env_from": ["/etc/site.sh"]}, False),
        ({"router.guard": True}, False),
        ({"router.port": 9000}, True),
        ({"router.relay.max_wait": "5m"}, True),
        ({"router.kind": "vllm-router", "router.relay": True}, True),
    ],
)
def test_only_a_change_of_its_command_restarts_it(edits, restarts):
    node = TwoRevisions(edits, KIND)
    revisions = node.state.revisions
    assert revisions.is_different("router", node.old, node.new)
    assert revisions.needs_restart("router", node.old, node.new) == restarts
    assert plan_rollout("router", node.create_snapshot()).has_outage == restarts
    (old,), (new,) = (revisions.rendered[each].list_specs("router")[:1] for each in (node.old, node.new))
    assert (old.argv != new.argv) == restarts


@pytest.mark.parametrize(
    ("blue", "green", "saved", "previous", "is_synced", "expected"),
    [
        pytest.param(PRESENT, ABSENT, [], None, True, ["blue"], id="only ready groups"),
        pytest.param(UNDECIDED, UNDECIDED, [], None, True, [], id="a first start"),
        pytest.param(UNDECIDED, UNDECIDED, ["green"], None, False, ["green"], id="a new daemon without etcd"),
        pytest.param(UNDECIDED, UNDECIDED, [], None, False, None, id="and without saved backends"),
        pytest.param(ABSENT, UNDECIDED, [], ["blue"], False, [], id="the last rank exits without etcd"),
        pytest.param(STALLED, PRESENT, [], ["blue", "green"], True, ["green"], id="a stall"),
        pytest.param(STALLED, ABSENT, [], ["blue"], True, ["blue"], id="a stall of the last replica"),
        pytest.param(STALLED, ABSENT, [], ["green"], True, [], id="a stalled replica is not added"),
    ],
)
def test_the_list_of_ranks(blue, green, saved, previous, is_synced, expected):
    cluster = load(1, KIND, {"groups.blue.ranks": {"a": 1}}).cluster
    ranks = {backend.group: backend for backend in list_backends(cluster)}
    view = NodeView({}, cluster_synced=is_synced, known_backends=frozenset(ranks[name].url for name in saved))
    view.relay_backends = previous and tuple(ranks[name] for name in previous)
    desired = {ranks["blue"].url: blue, ranks["green"].url: green}
    routes = build_routes(cluster, select_relay_backends(ranks.values(), desired, view.create_snapshot(0.0)))
    properties = {"capacity": 128, "has_external_cache": True}
    backends = expected and [
        {"url": ranks[name].url, "group": name, "rank": f"rank/{name}/0", **properties} for name in expected
    ]
    assert routes.get("backends") == backends
    assert routes["models"] == {"blue": ["m"], "green": ["m"]}


def test_the_key_for_its_test_follows_each_group():
    node = TwoRevisions({"env.VLLM_API_KEY": "new"}, {**KIND, "env.VLLM_API_KEY": "old"})
    node.run({"blue": RolloutState(node.new)})
    assert [node.state.revisions.get_api_key(name) for name in ("blue", "green", "gone")] == ["new", "old", ""]


def test_ranks_of_prefill_and_decode_behind_another_router_are_not_in_the_list():
    backends = list_backends(load(1, STAGES).cluster)
    snapshot = NodeView({}, cluster_synced=True).create_snapshot(0.0)
    assert select_relay_backends(backends, {backend.url: PRESENT for backend in backends}, snapshot) == ()


def test_during_the_change_a_drain_calls_one_router_and_waits_for_the_other():
    node = TwoRevisions(KIND, {"router.node": None, "router.nodes": ["a", "b"]})

    def register(revision):
        report = RevisionReport(components={"router": ComponentRollout(RolloutState(revision), ComponentState.READY)})
        return NodeRegistration("", health=NodeHealth(routed_groups=("blue",), revisions=report))

    state = node.state
    state.cluster = replace(state.cluster, nodes={"a": register(node.old), "b": register(node.new)})
    access = SimpleNamespace(clients={"a": "API of a", "b": "API of b"}, manages_backends=True)
    assert list_live_clients(access, state) == ["API of a"]
    assert list_lagging_routers(access, state, ["blue"]) == ["b"]
    assert list_lagging_routers(access, state, ["green"]) == []
    state.cluster_synced = False
    assert list_lagging_routers(access, state, ["blue"]) == []
