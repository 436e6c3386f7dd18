"""What a change of the cluster file means: pending targets, joined groups, rejections and returns."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.node.revisions.two_revisions import RENDERER, Edits, TwoRevisions, load
from yrnode.config.diff import diff_clusters
from yrnode.config.fixed_keys import list_fixed_changes, merge_current_keys
from yrnode.explain.incidents.groups import evaluate_group
from yrnode.explain.incidents.parts import Condition
from yrnode.model.action import PublishRequest, SaveRollout, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import Fence, NodeRegistration
from yrnode.model.errors import RequestRejected
from yrnode.model.facts import NodeAbsence
from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.group import GroupOperation
from yrnode.model.incident import NodeHealth
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.revision import ConfigChange, CurrentRevision, RevisionCheck, RevisionReport, RolloutState, join_ids
from yrnode.model.rollout_target import RolloutProgress
from yrnode.node.operator.operator_requests import apply_request
from yrnode.node.operator.rollout_requests import RolloutStep, request_rollout
from yrnode.node.revisions.installation import add_group, follow_revisions
from yrnode.policy.plan import decide_actions
from yrnode.policy.published_health import may_wait_for_next_write
from yrnode.policy.revisions.current import choose_current, list_needed_revisions
from yrnode.policy.revisions.effects import describe_effects
from yrnode.policy.revisions.report import build_revision_report, list_target_statuses
from yrnode.policy.revisions.rollout_order import list_busy_targets
from yrnode.programs.known_secrets import find_secret_comment, find_secret_key

FLAG = {"groups.blue.args.max-num-seqs": 16}
NEW_NODE = {"nodes.d": {"address": "10.0.0.4"}}
SECOND_GROUP = {"groups.red": {"ranks": {"a": 2}, "model": "r", "port": 7000, "devices": {"a": [4, 5]}}}
PAIR = {
    "router": None,
    "groups.blue.role": "producer",
    "groups.blue.peer": "green",
    "groups.green.role": "consumer",
    "groups.green.peer": "blue",
}
OPERATOR = Cause(Reason.OPERATOR, "requested")
KILLED = Cause(Reason.KILLED, "was killed")


def roll_out(node: TwoRevisions, target: str, **options: Any) -> dict[str, Any]:
    return request_rollout(node.state, RolloutStep(target, **options), OPERATOR, 1.0)


def test_etcd_is_not_ready_with_a_revision_that_its_process_does_not_have() -> None:
    two = TwoRevisions({"etcd.args.snapshot-count": 150})
    assert build_revision_report(two.create_snapshot()).components["etcd"].state is ComponentState.READY
    two.state.revisions = replace(two.state.revisions, rollouts={"etcd": RolloutState(two.new, 1)})
    assert build_revision_report(two.create_snapshot()).components["etcd"].state is ComponentState.STOPPING


@pytest.mark.parametrize(
    ("edits", "pending"),
    [
        ({}, ""),
        (FLAG, "blue"),
        ({"env.A": "1"}, "blue green"),
        ({"nodes.c.env.A": "1"}, "green"),
        ({"bin.vllm": "/opt/new/vllm"}, "blue green"),
        ({"env_from": ["/opt/new.sh"]}, "blue green router"),
        ({"groups.blue.ranks": {"b": 1, "a": 1}}, "blue"),
        ({"datasystem.shared_memory": "2048MB"}, "cache"),
        ({"bin.dscli": "/opt/new/dscli"}, "cache"),
        (NEW_NODE, ""),
        ({"etcd.args.snapshot-count": 5}, "etcd"),
        ({"bin.etcd": "/opt/new/etcd"}, "etcd"),
        ({"router.args.policy": "random"}, "router"),
        ({"router": None}, "router blue green"),
        ({"router.relay": True}, ""),
        ({"router.kind": "command", "router.argv": ["route"]}, "router blue green"),
        (SECOND_GROUP, "blue"),
        ({"checks": {"rank.canary": {"period": "10s"}}, "restarts.limit": 3, "api.listen": "127.0.0.1:9"}, ""),
        ({"groups.blue.devices": {"a": [0]}, "groups.blue.port": 6600}, ""),
        ({"groups.green.nodes.c.args.served-model-name": "m"}, ""),
    ],
)
def test_a_target_is_pending_if_its_processes_differ(edits: Edits, pending: str) -> None:
    snapshot = TwoRevisions(edits).create_snapshot()
    found = [status for status in list_target_statuses(snapshot) if status.is_pending]
    assert [status.name for status in found] == pending.split()
    assert all(status.changes for status in found)
    assert not {action.operation for action in decide_actions(snapshot)} & {
        ComponentOperation.STOP,
        GroupOperation.RESTART,
    }


def test_apply_shows_derived_values() -> None:
    node = TwoRevisions(SECOND_GROUP)
    changes = diff_clusters(*(loaded.cluster for loaded in node.loaded))
    effects = {change.key: effect for change, effect in describe_effects(changes, node.old, node.create_snapshot())}
    assert effects == {"groups.red": "starts now", "first HCCL port of blue": "needs a rollout of blue"}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("cluster", "other"),
        ("state_dir", "/x"),
        ("run_dir", "/x"),
        ("log_dir", "/x"),
        ("etcd.client_port", 3000),
        ("datasystem.port", 3000),
        ("datasystem.cluster_name", "x"),
        ("nodes.b.address", "10.0.0.9"),
    ],
)
def test_fixed_keys_always_come_from_the_current_revision(key: str, value: object) -> None:
    old, new = load(1).cluster, load(2, {key: value}, FLAG).cluster
    assert list_fixed_changes(old, new) == [key]
    merged = merge_current_keys(old, new)
    assert (list_fixed_changes(merged, new), merged.groups) == ([], old.groups)


@pytest.mark.parametrize(
    ("edits", "key"),
    [
        ({"groups.blue.args.additional-config": '{"password": "hunter22"}'}, "groups.blue.args.additional-config"),
        ({"env.HF_TOKEN": "hunter22"}, "env.HF_TOKEN"),
        ({"router": None, "groups.blue.args.api-key": "hunter22"}, "groups.blue.args.api-key"),
        ({"nodes.b.env.https_proxy": "http://me:hunter22@proxy"}, "nodes.b.env.https_proxy"),
        ({"env.HF_TOKEN": "${MY_TOKEN}", "groups.blue.args.max-num-batched-tokens": 131072}, ""),
        ({"groups.blue.args.long-prefill-token-threshold": 131072}, ""),
        ({"groups.blue.args.fake-token-time": 0.02}, ""),
        ({"nodes.secret-1": {"address": "10.0.0.4"}, "etcd.tls": "/etc/yrnode/certs"}, ""),
        ({"env_from": [{"VLLM_API_KEY": "cat /absent/api-key"}, {"A": "uname -m"}]}, ""),
        ({"env_from": [{"HF_TOKEN": "echo hunter22"}]}, "env_from"),
        ({"env_from": [{"A": "true --password hunter22"}]}, "env_from"),
        ({"env_from": [{"A": "PGPASSWORD=hunter22 true"}]}, "env_from"),
    ],
)
def test_the_key_of_a_secret_is_found(edits: Edits, key: str) -> None:
    assert find_secret_key(load(1, edits).cluster.model_dump(mode="json")) == key


@pytest.mark.parametrize(
    ("name", "command", "shown"),
    [
        ("A", "uname -m", "uname -m"),
        ("HF_TOKEN", "echo hunter22", "***"),
        ("DB_PASS", "echo hunter22", "***"),
        ("A", "PGPASSWORD=hunter22 true", "PGPASSWORD=*** true"),
    ],
)
def test_a_changed_command_of_env_from_is_shown_without_its_secret(name: str, command: str, shown: str) -> None:
    old, new = load(1), load(2, {"env_from": [{name: command}]})
    expected = [ConfigChange("env_from", [], [{name: shown}])]
    assert list(old.select_settings(new).list_changes("blue", new.select_settings(new))) == expected
    assert [change.new_value for change in diff_clusters(old.cluster, new.cluster)] == [[{name: shown}]]


@pytest.mark.parametrize(
    ("edits", "both", "changed"),
    [
        ({"env.A": "1"}, {}, "blue"),
        (FLAG, {"router": None, "groups.blue.restart_with": ["green"]}, "blue green"),
        (FLAG, PAIR, "blue"),
        ({"env.A": "1"}, PAIR, "blue green"),
        ({"groups.blue.ranks": {"a": 1, "c": 1}, "groups.green.ranks": {"b": 1}}, {}, "blue green"),
        ({"groups.blue.args.kv-cache-dtype": "fp8"}, {}, "blue green cache"),
        ({"groups.blue.model": "other/m"}, {"groups.green.kv_connector": None}, "blue cache"),
        ({"groups.blue.model": "n"}, {"groups.green.kv_connector": None}, "blue"),
        ({"groups.blue.model": "n"}, {"groups.blue.kv_connector": None}, "blue"),
    ],
)
def test_joined_groups_roll_out_and_return_in_one_transaction(edits: Edits, both: Edits, changed: str) -> None:
    node, names = TwoRevisions(edits, both), changed.split()
    roll_out(node, "blue", drain_s=0.0, allow_outage=True)
    assert node.decide_revisions() == dict.fromkeys(names, 2)
    node.run(dict.fromkeys(names, RolloutState(node.new, 1, node.old, has_served=True)))
    node.change("rank/blue/0", exit_cause=KILLED, ready_at=None)
    assert node.decide_revisions() == dict.fromkeys(names, 1)


@pytest.mark.parametrize(
    ("reason", "fields", "failures", "revision"),
    [
        (Reason.KILLED, {"ready_at": None}, 0, 1),
        (Reason.CONFIGURATION, {"ready_at": None}, 0, 1),
        (Reason.KILLED, {}, 1, 2),
        (Reason.KILLED, {}, 2, 1),
        (Reason.KILLED, {"fault_injected": True}, 2, 2),
        (Reason.PORT_IN_USE, {"ready_at": None}, 0, 2),
        (Reason.HOST_KILLED, {"ready_at": None}, 2, 2),
    ],
)
def test_a_group_returns_after_a_failed_start_or_the_third_failure(
    reason: Reason, fields: Edits, failures: int, revision: int
) -> None:
    node = TwoRevisions(FLAG)
    node.run({"blue": RolloutState(node.new, 1, node.old)}, failures)
    node.change("rank/blue/0", exit_cause=Cause(reason, "failed"), **fields)
    assert node.decide_revisions() == {"blue": revision}


@pytest.mark.parametrize(
    ("before", "has_served", "revision"),
    [(Reason.DEVICE_BUSY, False, 1), (Reason.DEVICE_BUSY, True, 2), (Reason.PORT_IN_USE, False, 2)],
)
def test_a_group_returns_if_its_first_two_starts_lack_device_memory(before, has_served, revision):
    node = TwoRevisions(FLAG)
    node.run({"blue": RolloutState(node.new, 1, node.old, has_served=has_served)}, reason=before)
    node.change("rank/blue/0", exit_cause=Cause(Reason.DEVICE_BUSY, "failed"), ready_at=None)
    assert node.decide_revisions() == {"blue": revision}


@pytest.mark.parametrize(("has_served", "failures", "returns"), [(False, 1, True), (True, 1, False), (True, 3, True)])
def test_a_cache_that_has_served_does_not_return_for_one_failed_start(has_served, failures, returns):
    node = TwoRevisions({"datasystem.shared_memory": "2048MB"})
    node.run({"cache": RolloutState(node.new, 1, node.old, has_served=has_served)})
    cause = Cause(Reason.START_FAILED, "failed")
    node.change("worker", state=ComponentState.BACKOFF, stop_cause=cause, ready_at=None, failure_count=failures)
    assert (node.decide_revisions().get("cache") == 1) == returns


@pytest.mark.parametrize("obstacle", ["absent node", "device in use"])
def test_a_group_is_retried_if_its_good_revision_cannot_run(obstacle: str) -> None:
    node = TwoRevisions({"groups.blue.ranks.b": None, "groups.green.ranks": {"b": 1}})
    node.run({"blue": RolloutState(node.new, 1, node.old)})
    if obstacle == "absent node":
        node.remove_node("b")
    else:
        node.run({"green": RolloutState(node.new, 1, node.new)})
    node.change("rank/blue/0", exit_cause=KILLED, ready_at=None)
    assert node.decide_revisions() == {"blue": 2}


def test_a_group_gets_a_new_node_without_a_restart_of_the_cache() -> None:
    node = TwoRevisions({**NEW_NODE, "groups.blue.ranks.d": 1})
    assert roll_out(node, "blue", drain_s=0.0)["joined"] == {}
    assert node.decide_revisions() == {"blue": 2}


def give_keys(node, revision, digest):
    rendered = node.state.revisions.rendered
    rendered[revision] = replace(
        rendered[revision], key_digests={} if digest is None else dict.fromkeys(("blue", "green"), digest)
    )


def load_kept_keys(node, digest):
    """Add the revision with the old settings and the new keys, as the daemon does once it is needed."""
    kept = join_ids(node.old, node.new)
    assert kept in list_needed_revisions(node.create_snapshot())
    node.state.revisions.rendered[kept] = node.state.revisions.rendered[node.old]
    give_keys(node, kept, digest)
    return kept


@pytest.mark.parametrize(
    ("old", "new", "keeps_new"),
    [("", "b", True), (None, "b", True), ("a", "b", True), ("a", "a", False), ("a", "", False)],
)
def test_a_rollback_neither_opens_a_group_nor_brings_a_key_back(old, new, keeps_new):
    node = TwoRevisions(FLAG)
    give_keys(node, node.old, old)
    give_keys(node, node.new, new)
    node.run({"blue": RolloutState(node.new, 1, node.old)})
    node.change("rank/blue/0", exit_cause=KILLED, ready_at=None)
    expected = node.old
    if keeps_new:
        assert node.decide_revisions() == {"blue": 2}
        expected = load_kept_keys(node, new)
    (write,) = (action for action in decide_actions(node.create_snapshot()) if isinstance(action, WriteRecords))
    state = write.record.rollout
    assert (state.revision, state.good, state.returned_from) == (expected, expected, node.new)


@pytest.mark.parametrize("green_has_new_key", [False, True])
def test_the_router_gets_the_kept_keys_once_all_its_groups_have_them(green_has_new_key):
    node = TwoRevisions(FLAG)
    give_keys(node, node.old, "a")
    give_keys(node, node.new, "b")
    node.run({"blue": RolloutState(node.new, 1, node.old)})
    kept = load_kept_keys(node, "b")
    green = node.new if green_has_new_key else node.old
    node.run({"blue": RolloutState(kept, 1, kept), "green": RolloutState(green, 1, green)})
    saves = [action for action in decide_actions(node.create_snapshot()) if isinstance(action, SaveRollout)]
    assert [(save.name, save.rollout.revision) for save in saves] == [("router", kept)] * green_has_new_key


@pytest.mark.parametrize("was_guarded", [False, True])
def test_a_router_that_closes_the_endpoint_is_good_once_it_is_ready(was_guarded):
    node = TwoRevisions({"router.guard": True, "router.port": 8100}, {"router.guard": was_guarded})
    trial = RolloutState(node.new, 1, node.old, has_served=True)
    node.state.revisions = replace(node.state.revisions, rollouts={**node.state.revisions.rollouts, "router": trial})
    node.run({})
    saves = [action for action in decide_actions(node.create_snapshot()) if isinstance(action, SaveRollout)]
    assert [save.rollout.good for save in saves] == [node.new] * (not was_guarded)


def test_a_revision_is_good_after_ten_minutes() -> None:
    node = TwoRevisions(FLAG)
    node.run({"blue": RolloutState(node.new, 1, node.old, has_served=True)})
    assert not node.decide_revisions(599.0)
    (record,) = (
        action.record for action in decide_actions(node.create_snapshot(600.0)) if isinstance(action, WriteRecords)
    )
    assert (record.generation, record.rollout.good) == (1, node.new)


@pytest.mark.parametrize(
    ("verbs", "target", "revision"),
    [
        ("restart", "blue", 1),
        ("stop restart", "blue", 1),
        ("stop start", "blue", 2),
        ("stop start", "all", 2),
        ("stop start", "a", None),
        ("pause resume start", "blue", None),
    ],
)
def test_only_a_start_after_a_stop_takes_the_current_revision(verbs: str, target: str, revision: int | None) -> None:
    node = TwoRevisions(FLAG)
    for verb in verbs.split():
        apply_request(node.state, verb, target, OPERATOR)
    assert node.decide_revisions().get("blue") == revision


def test_a_withdrawn_rollout_is_not_carried_out_by_the_next_fault() -> None:
    node = TwoRevisions(FLAG)
    assert roll_out(node, "blue")["substitutes"] == ["green"]
    assert not node.decide_revisions()
    node.remove_node("c")
    (request,) = (
        action.request for action in decide_actions(node.create_snapshot()) if isinstance(action, PublishRequest)
    )
    node.state.accept_request("blue", request)
    node.change("rank/blue/0", exit_cause=KILLED)
    assert node.decide_revisions() == {"blue": 1}


@pytest.mark.parametrize(
    ("edits", "absent", "message"),
    [
        (FLAG, "b", "needs node b, which is absent"),
        (FLAG, "c", "no other group serves"),
        ({"groups.blue.ranks.b": None}, "b", "yrnode fence b"),
        (
            {"groups.green": None, "router": None, "groups.blue.ranks.c": 1},
            "",
            "NPU 0 on c; first run: yrnode stop green",
        ),
    ],
)
def test_a_rejected_rollout_records_no_request(edits: Edits, absent: str, message: str) -> None:
    node = TwoRevisions(edits)
    node.remove_node(absent)
    with pytest.raises(RequestRejected, match=message):
        roll_out(node, "blue", force=True)
    assert not node.state.operator_requests


def test_only_news_about_a_revision_are_sent_to_all_nodes_at_once() -> None:
    def report(current: str, *check: Any) -> NodeHealth:
        return NodeHealth(revisions=RevisionReport(current, RevisionCheck(*check)))

    before, accepted, rejected = report("1-a", "1-a"), report("2-b", "2-b"), report("2-b", "2-b", "no model")
    assert may_wait_for_next_write(before, report("2-b", "1-a"))
    assert may_wait_for_next_write(before, accepted)
    assert not may_wait_for_next_write(before, rejected)
    assert not may_wait_for_next_write(rejected, accepted)
    assert not may_wait_for_next_write(before, report("2-b", "2-b", "", {"blue": FlagCheck(FlagResult.CHECKING)}))
    assert not may_wait_for_next_write(report("", "1-a"), accepted)
    assert not may_wait_for_next_write(before, replace(accepted, routed_groups=("blue",)))


def test_a_rollout_waits_for_a_node_until_it_has_accepted_the_revision() -> None:
    node = TwoRevisions(FLAG)
    node.state.cluster = replace(node.state.cluster, nodes={**node.state.cluster.nodes, "b": NodeRegistration("b")})
    assert roll_out(node, "blue")["waiting_for"] == ["b to check revision 2"]
    assert request_rollout(node.state, RolloutStep("blue"), OPERATOR, 1.0, {"b": node.old})["attempt"] == 0
    assert request_rollout(node.state, RolloutStep("blue"), OPERATOR, 1.0, {"b": node.new})["attempt"] == 1


def test_a_node_without_members_publishes_a_restart() -> None:
    node = TwoRevisions(FLAG)
    add_group(node.state, "green", 0.0)
    apply_request(node.state, "restart", "green", OPERATOR)
    assert node.state.operator_requests["green"].restart is not None


def test_a_secret_that_was_commented_out_is_found() -> None:
    assert find_secret_comment('env:\n  # HF_TOKEN: "hunter22"\n') == "HF_TOKEN in a comment"
    examples = list((Path(__file__).parents[3] / "config").glob("*.yaml"))
    assert {find_secret_comment(path.read_text()) for path in examples} == {""}


def test_the_router_keeps_its_groups_until_the_new_ones_serve() -> None:
    node = TwoRevisions({**SECOND_GROUP, "router.groups": ["red"]})
    answer = roll_out(node, "router")
    assert (answer["waiting_for"], answer["attempt"]) == (["red to serve"], 0)
    node.run({"red": RolloutState(node.new)})
    assert roll_out(node, "router")["attempt"] == 1


def test_a_router_that_waits_for_its_ranks_does_not_count_as_starting() -> None:
    node = TwoRevisions(FLAG)
    node.change("router", state=ComponentState.STOPPED)
    assert list_target_statuses(node.create_snapshot())[-1].progress is RolloutProgress.WAITING


@pytest.mark.parametrize("place", ["a", "b"])
def test_an_added_router_does_not_count_as_stopped_once_its_rollout_has_begun(place) -> None:
    node = TwoRevisions({"router": {"node": place, "groups": ["blue", "green"]}}, both={"router": None})
    assert list_target_statuses(node.create_snapshot())[-1].progress is RolloutProgress.STOPPED
    node.state.set_rollout("router", RolloutState(node.new, 1))
    assert list_target_statuses(node.create_snapshot())[-1].progress is RolloutProgress.WAITING


def test_a_start_with_the_model_of_the_serving_groups_keeps_the_cache() -> None:
    node = TwoRevisions({"groups.blue.model": "other/m", "groups.green.model": "other/m"})
    apply_request(node.state, "stop", "blue", OPERATOR)
    with pytest.raises(RequestRejected, match="green must restart too"):
        apply_request(node.state, "start", "blue", OPERATOR)
    node.run({"green": RolloutState(node.new, 1, node.old)})
    apply_request(node.state, "start", "blue", OPERATOR)
    assert node.decide_revisions() == {"blue": 2}


# What a change of `etcd.nodes` means for the components of a node, and for the rollout.


MORE_NODES = {"nodes.d": {"address": "10.0.0.4"}}
THREE = {"etcd.nodes": ["a", "b", "c"]}


def list_pending(two: TwoRevisions) -> dict[str, tuple[ConfigChange, ...]]:
    return {s.name: s.changes for s in list_target_statuses(two.create_snapshot()) if s.is_pending}


def test_new_members_make_only_the_cache_pending() -> None:
    """Its workers use etcd. `test_policy_coordinators.py` has the same for coordinators."""
    with_etcd = {"bin.dscli": "/datasystem-0.8/dscli"}
    two = TwoRevisions(THREE | with_etcd, {**MORE_NODES, "etcd.nodes": ["a"], **with_etcd})
    old, new = (loaded.cluster for loaded in two.loaded)
    assert list_fixed_changes(old, new) == []
    assert list_pending(two) == {"cache": (ConfigChange("etcd.nodes", ["a"], ["a", "b", "c"]),)}
    assert two.decide_revisions() == {}
    ((_, effect),) = describe_effects(diff_clusters(old, new), two.old, two.create_snapshot())
    assert effect.startswith("b and c join now")
    assert effect.endswith("restart with a rollout of cache (the cache starts empty)")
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
    assert evaluate_group("green", two.create_snapshot(), (), (), None).condition is Condition.STARTING
    state.cluster = replace(state.cluster, fences={"c": Fence("root")})
    assert evaluate_group("green", two.create_snapshot(), (), (), None).condition is Condition.UNREACHABLE


def test_the_limits_of_the_file_reach_the_decisions() -> None:
    changes = {"restarts.limit": 3, "restarts.recovery_timeout": "4s"}
    default, changed = (RENDERER.render_revision(loaded, loaded).settings for loaded in (load(1), load(1, changes)))
    assert (default.restart_limit, changed.restart_limit, changed.recovery_timeout_s) == (None, 3, 4)


@pytest.mark.parametrize(
    ("args", "count"),
    [
        ({}, 0),
        ({"enable-fault-tolerance": True}, 2),
        ({"fault-tolerance-config": {"engine_recovery_timeout_sec": 120}}, 2),
    ],
)
def test_each_flag_of_fault_tolerance_makes_the_ranks_tolerant(args: dict[str, object], count: int) -> None:
    loaded = load(1, {"groups.blue.args": {"served-model-name": "m", **args}})
    assert len(RENDERER.render_revision(loaded, loaded).layouts["blue"].tolerant_ranks) == count


def test_ranks_get_the_node_timeout_to_release_the_memory_of_a_dead_worker() -> None:
    worker = TwoRevisions({}, {"datasystem.node_timeout": "25s"}).state.components["worker"]
    assert worker.spec.required_memory.client_timeout_s == 25


@pytest.mark.parametrize(("is_provisional", "chosen"), [(True, "2-00000002"), (False, "9-00000009")])
def test_a_file_with_the_number_of_a_backup_replaces_no_revision(is_provisional: bool, chosen: str) -> None:
    snapshot = TwoRevisions({"etcd.args.snapshot-count": 150}).create_snapshot()
    revisions = replace(snapshot.revisions, current="9-00000009", is_provisional=is_provisional)
    cluster = replace(snapshot.cluster, current_revision=CurrentRevision("2-00000002"))
    assert choose_current(replace(snapshot, revisions=revisions, cluster=cluster)) == chosen
