"""Prefill and decode behind `kind: relay`: the cluster file, the pairs, the ended ranks and the order of a change."""

import json
from dataclasses import replace

import pytest

from tests.node.revisions.two_revisions import RENDERER, TwoRevisions, load
from yrnode.config.layout import list_backends
from yrnode.injected.middleware import switch
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import UsageError
from yrnode.model.group import Phase, PhaseReport
from yrnode.model.revision import RolloutState
from yrnode.node.reporting.detectors import detect_unpaired_stages
from yrnode.node.routing.ended_peers import EndedPeers, list_ended_peers
from yrnode.node.routing.relay_routes import build_routes
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_plan import evaluate_earlier_steps, plan_rollout
from yrnode.policy.revisions.warnings import list_pending_warnings
from yrnode.policy.routing.relay_state import build_relay_state
from yrnode.programs.vllm.spec import resumption


def create_group(role, ranks, at=0, model="m", name="m"):
    return {
        "ranks": ranks,
        "devices": {node: [at] for node in ranks},
        "port": 7000 + 10 * at,
        "model": model,
        "role": role,
        "args": {"served-model-name": name},
        "kv_connector": {"mooncake": {"kv_port": 30000 + 100 * at}},
    }


def add_pair(**keys):
    return {
        "groups.q": create_group("producer", {"a": 1}, 1, **keys),
        "groups.e": create_group("consumer", {"b": 1, "c": 1}, 1, **keys),
        "router.prefill": ["p", "q"],
        "router.decode": ["d", "e"],
    }


def write_connectors(*parts):
    config = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": parts}}
    return {"groups.p.kv_connector": None, "groups.p.args.kv-transfer-config": json.dumps(config)}


def write_leases(**seconds):
    edits = {f"groups.{name}.kv_connector.mooncake.connector": "MooncakeConnectorV2" for name in "pd"}
    return edits | {f"groups.{name}.kv_connector.mooncake.extra.kv_lease_duration": s for name, s in seconds.items()}


STAGES = {
    "groups": {"p": create_group("producer", {"a": 1}), "d": create_group("consumer", {"b": 1, "c": 1})},
    "router": {"node": "a", "kind": "relay", "prefill": "p", "decode": "d"},
}
PROXY = {"router.kind": "ascend-proxy", "router.script": "/proxy.py"}
RELAY = {"router.kind": "relay", "router.script": None}
NEW_WEIGHTS = {"groups.p.model": "new", "groups.d.model": "new"}
MOONCAKE = "groups.d.kv_connector.mooncake"
LAYERWISE = {"kv_connector_extra_config": {"use_layerwise": True}}
ON_B, ON_C = "http://10.0.0.2:7000", "http://10.0.0.3:7000"


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({f"{MOONCAKE}.connector": "MooncakeLayerwiseConnector"}, "Connector of d.*kind: layerwise-proxy"),
        (
            {f"{MOONCAKE}.connector": "MooncakeConnectorV2", f"{MOONCAKE}.extra.use_layerwise": True},
            "layerwise-proxy",
        ),
        (write_connectors({"kv_connector": "MooncakePushConnector"}), "Connector of p.*kind: layerwise-proxy"),
        (write_connectors({"kv_connector": "MooncakeConnectorV2", **LAYERWISE}), "layerwise-proxy"),
        (write_connectors({"kv_connector": "NixlPushConnector"}), "kind: command"),
        ({f"{MOONCAKE}.connector": "MooncakeD2RHConnectorV1"}, "kind: ascend-proxy"),
        ({"groups.d.args.served-model-name": "other"}, "d and p differ in served-model-name"),
        (
            add_pair(name="other") | {"router.decode": "d", "groups.e": None},
            "no group of the other role serves other",
        ),
    ],
)
def test_what_the_relay_cannot_connect_gets_one_line(edits, text):
    with pytest.raises(UsageError, match=text) as error:
        load(1, STAGES, edits)
    assert len(error.value.lines) == 1


@pytest.mark.parametrize("name", ["MooncakeConnectorV2", "UnknownConnector"])
def test_a_layerwise_store_is_accepted(name):
    edits = write_connectors({"kv_connector": name}, {"kv_connector": "AscendStoreConnector", **LAYERWISE})
    assert load(1, STAGES, edits).cluster.router.hands_off


@pytest.mark.parametrize(("seconds", "warns"), [({"p": 60}, True), ({"p": 120}, False), ({"p": 60, "d": 60}, False)])
def test_different_leases_get_a_warning(seconds, warns):
    file = RENDERER.parse_file(load(1, STAGES, write_leases(**seconds)).revision, "file")
    assert any("kv_lease_duration differs" in warning for warning in file.warnings) == warns


def test_a_running_relay_gets_the_stages_apart_from_the_replicas():
    cluster = load(1, STAGES).cluster
    routes = build_routes(cluster, list_backends(cluster))
    assert routes["backends"] == []
    assert [backend["url"] for backend in routes["stage_backends"]] == ["http://10.0.0.1:7000", ON_B, ON_C]
    node = TwoRevisions(STAGES, {"router.kind": "relay"})
    assert not node.state.revisions.needs_restart("router", node.old, node.new)


def test_the_middleware_stays_while_resumption_is_off(tmp_path):
    spec = replace(TwoRevisions({}, STAGES).state.components["rank/p/0"].spec, working_dir=tmp_path)
    assert "--middleware" in resumption.prepare_resumption(spec, Cause(Reason.EXITED, "", resumption.PACKAGE))
    assert resumption.read_off_reason(tmp_path) == resumption.DIED
    assert json.loads((tmp_path / switch.SETTINGS_FILE).read_text())["run_dir"] in map(str, spec.stale_paths)


@pytest.mark.parametrize(
    ("both", "edits", "changed", "expected"),
    [
        pytest.param(add_pair(), {}, "", {"d": "pq", "e": "pq"}, id="several groups of a role"),
        pytest.param(add_pair(name="other"), {}, "", {"d": "p", "e": "q"}, id="several models"),
        pytest.param(add_pair(model="new"), {}, "", {"d": "p", "e": "q"}, id="two versions under one name"),
        pytest.param({"groups.p.model": "copy"}, {}, "", {"d": "p"}, id="a path for each role"),
        pytest.param({}, NEW_WEIGHTS, "", {"d": "p"}, id="new weights are pending"),
        pytest.param({}, NEW_WEIGHTS, "d", {"d": ""}, id="only decode has them"),
        pytest.param({}, NEW_WEIGHTS, "p", {"d": ""}, id="only prefill has them"),
        pytest.param({}, NEW_WEIGHTS, "pd", {"d": "p"}, id="both have them"),
        pytest.param(add_pair(), NEW_WEIGHTS, "pd", {"d": "p", "e": "q"}, id="one pair has them"),
        pytest.param({}, {"env.VLLM_ASCEND_NEW": "1"}, "p", {"d": "p"}, id="another change"),
        pytest.param(write_leases(), write_leases(p=60, d=60), "p", {"d": ""}, id="another lease"),
        pytest.param({}, PROXY, "p", {"d": ""}, id="prefill has started for a proxy"),
    ],
)
def test_the_pairs(both, edits, changed, expected):
    node = TwoRevisions(edits, STAGES | both)
    node.run({name: RolloutState(node.new) for name in changed})
    snapshot = node.create_snapshot()
    assert build_relay_state(snapshot)["prefill_groups"] == {name: list(found) for name, found in expected.items()}
    assert bool(detect_unpaired_stages(snapshot)) == ("" in expected.values())


@pytest.mark.parametrize("edits", [NEW_WEIGHTS, PROXY])
def test_a_new_daemon_without_etcd_keeps_the_pair(edits):
    node = TwoRevisions(edits, STAGES)
    node.state.cluster = replace(node.state.cluster, records={})
    assert build_relay_state(node.create_snapshot())["prefill_groups"] == {"d": ["p"]}


@pytest.mark.parametrize(
    ("both", "edits", "warns"),
    [
        ({}, {"groups.p.model": "new"}, True),
        ({}, NEW_WEIGHTS, False),
        (add_pair(), NEW_WEIGHTS, False),
        (add_pair() | PROXY, NEW_WEIGHTS, True),
    ],
)
def test_another_model_for_one_side_of_a_pair_gets_a_warning(both, edits, warns):
    warnings = list_pending_warnings(TwoRevisions(edits, STAGES | both).create_snapshot())
    assert any("responses are wrong" in warning for warning in warnings) == warns


@pytest.mark.parametrize("front", [{}, {"router.relay": True}])
def test_the_ranks_get_the_hook_first_and_lose_it_last(front):
    for node, order in (
        (TwoRevisions(RELAY, STAGES | PROXY | front), ["p", "d", "router"]),
        (TwoRevisions(PROXY | front, STAGES), ["router", "p", "d"]),
    ):
        snapshot = node.create_snapshot()
        assert [status.name for status in list_target_statuses(snapshot) if status.is_pending] == order
        first, _, last = plans = [plan_rollout(name, snapshot) for name in order]
        assert all(plan.has_outage for plan in plans)
        assert evaluate_earlier_steps(first, snapshot) == ([], [])
        problems, _ = evaluate_earlier_steps(last, snapshot)
        assert problems[0].endswith(f"first run: yrnode rollout {order[0]}")


SMALL = {
    "groups.s": {"ranks": {"a": 1}, "devices": {"a": [5]}, "port": 7500, "model": "small"},
    "router.groups": ["s"],
}


def test_adding_an_ordinary_model_restarts_nothing():
    node = TwoRevisions(SMALL, STAGES)
    snapshot = node.create_snapshot()
    assert [status.name for status in list_target_statuses(snapshot) if status.is_pending] == ["router"]
    assert not node.state.revisions.needs_restart("router", node.old, node.new)
    node.run({"s": RolloutState(node.new)})
    assert evaluate_earlier_steps(plan_rollout("router", snapshot), node.create_snapshot()) == ([], [])


def test_an_ordinary_model_takes_no_part_in_the_handoff():
    node = TwoRevisions({}, STAGES | SMALL)
    spec = node.state.components["rank/s/0"].spec
    assert spec.resumption
    assert not spec.hands_off
    cluster = node.loaded[0].cluster
    routes = build_routes(cluster, list_backends(cluster))
    assert [backend["group"] for backend in routes["backends"]] == ["s"]
    assert list(routes["models"].items()) == [("d", ["m"]), ("s", ["small"])]
    state = build_relay_state(node.create_snapshot())
    assert (state["prefill_groups"], state["lacking_stage"]) == ({"d": ["p"]}, [])


def report_phase(node, name, report):
    node.state.cluster = node.state.cluster.with_phase_report("d", name, report)


def list_ended(node):
    return list_ended_peers(node.loaded[0].cluster, "p", node.create_snapshot())


@pytest.mark.parametrize(
    ("report", "has_ended"),
    [
        (PhaseReport(1, Phase.READY), False),
        (PhaseReport(1, Phase.STOPPING), False),
        (PhaseReport(1, Phase.CLEAN), True),
        (PhaseReport(1, Phase.STARTING), True),
        (PhaseReport(0, Phase.STARTING), False),
        (PhaseReport(1, Phase.STOPPED), True),
        (PhaseReport(1, Phase.FAILED), True),
        (PhaseReport(1, Phase.FAILED, detail="its port is in use"), False),
    ],
)
def test_a_decode_rank_has_ended_by_the_report_of_its_node(report, has_ended):
    node = TwoRevisions({}, STAGES)
    report_phase(node, "b", report)
    assert list_ended(node) == [ON_B] * has_ended
    node.state.cluster_synced = False
    assert list_ended(node) == []


@pytest.mark.parametrize(("mode", "before", "after"), [("external", [ON_B], [ON_B, ON_C]), ("headless", [], [ON_B])])
def test_an_absent_node_counts_only_with_a_fence(mode, before, after):
    node = TwoRevisions({}, STAGES | {"groups.d.mode": mode})
    report_phase(node, "b", PhaseReport(1, Phase.CLEAN))
    node.remove_node("c")
    assert list_ended(node) == before
    node.state.cluster = replace(node.state.cluster, fences={"c": None})
    assert list_ended(node) == after


async def test_the_file_follows_the_reports(tmp_path):
    node = TwoRevisions({}, STAGES)
    node.change("rank/p/0", spec=replace(node.state.components["rank/p/0"].spec, working_dir=tmp_path))
    (tmp_path / switch.ENDED_PEERS_FILE).write_text("of an earlier daemon")
    peers = EndedPeers(node.state, lambda: node.loaded[0].cluster)
    for phase, expected in ((Phase.READY, []), (Phase.CLEAN, [f"{ON_B}\n"]), (Phase.READY, [])):
        report_phase(node, "b", PhaseReport(1, phase))
        await peers.update_files()
        assert [file.read_text() for file in tmp_path.iterdir()] == expected
