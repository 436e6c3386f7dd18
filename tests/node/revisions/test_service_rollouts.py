"""A service as the target of a rollout: added, changed, moved and removed, as node a sees it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.node.revisions.two_revisions import Edits, TwoRevisions
from tests.support.node_state import record_action
from yrnode.api.config_status import build_config_status
from yrnode.cli.rollout import _parse_statuses
from yrnode.config.diff import diff_clusters
from yrnode.model.action import SaveRollout
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentOperation, ComponentState
from yrnode.model.rendered import RevisionView
from yrnode.model.revision import ComponentRollout, RolloutState
from yrnode.model.rollout_target import TargetStatus
from yrnode.node.operator.rollout_requests import RolloutStep, request_rollout
from yrnode.node.revisions.installation import follow_revisions, install_saved_revisions
from yrnode.node.state import NodeState
from yrnode.policy.components.component import decide_action
from yrnode.policy.revisions.current import list_needed_revisions
from yrnode.policy.revisions.effects import describe_effects
from yrnode.policy.revisions.report import list_target_statuses
from yrnode.policy.revisions.rollout_order import list_busy_targets, order_pending_targets
from yrnode.policy.revisions.start_request import list_revision_notes

REDIS = "service/redis"
SERVICE = {"services.redis": {"argv": ["/bin/redis", "old"], "nodes": ["a", "b"], "needed_by": ["blue"]}}
ARGV = {"services.redis.argv": ["/bin/redis", "new"]}
MOVE = {"services.redis.nodes": ["b", "c"]}
NEW_NEED = "takes effect now; a service that has never been ready delays no restart"
REMOVAL = {"services.redis": None}
FLAG = {"groups.blue.args.max-num-seqs": 16}
BOTH = [f"{REDIS} on b", f"{REDIS} on a"]


def run_service(edits: Edits) -> TwoRevisions:
    """It is ready with revision 1 on a and b."""
    node = TwoRevisions(edits, SERVICE)
    running = RolloutState(node.old, good=node.old)
    node.state.revisions = replace(node.state.revisions, rollouts={**node.state.revisions.rollouts, REDIS: running})
    node.run({})
    report(node, "b", running, ComponentState.READY)
    return node


def report(node: TwoRevisions, other: str, rollout: RolloutState, state: ComponentState) -> None:
    cluster = node.state.cluster
    health = cluster.nodes[other].health
    revisions = replace(health.revisions, components={REDIS: ComponentRollout(rollout, state)})
    registration = replace(cluster.nodes[other], health=replace(health, revisions=revisions))
    node.state.cluster = replace(cluster, nodes={**cluster.nodes, other: registration})


def roll_out(node: TwoRevisions, member: str, **options: Any) -> dict[str, Any]:
    return request_rollout(node.state, RolloutStep(REDIS, member, **options), Cause(Reason.OPERATOR, "rollout"), 1.0)


def take_revision(node: TwoRevisions) -> None:
    """Carry out the request for this node, up to the end of the old process."""
    rollout = node.state.revisions.rollouts[REDIS].roll_out(node.state.operator_requests[REDIS].rollout)
    assert node.decide_revisions() == {REDIS: 2}
    record_action(node.state, SaveRollout(REDIS, rollout), 1.0)
    follow_revisions(node.state, 1.0)
    assert decide_action(node.state.components[REDIS], node.create_snapshot()).operation is ComponentOperation.STOP
    node.change(REDIS, state=ComponentState.STOPPED)
    follow_revisions(node.state, 1.0)


def preview(node: TwoRevisions) -> dict[str, str]:
    changes = diff_clusters(*(loaded.cluster for loaded in node.loaded))
    return {change.key: effect for change, effect in describe_effects(changes, node.old, node.create_snapshot())}


@pytest.mark.parametrize(
    ("edits", "steps"),
    [
        ({}, []),
        (ARGV, BOTH),
        ({**ARGV, **FLAG}, [*BOTH, "blue"]),
        ({"services.redis.env.A": "1"}, BOTH),
        ({"env_from": ["/opt/new.sh"]}, [*BOTH, "blue", "green", "router"]),
        ({"services.redis.needed_by": ["green"]}, []),
        ({"services.redis.nodes": ["a", "b", "c"]}, []),
        ({**MOVE, **FLAG}, ["blue", f"{REDIS} on a"]),
        ({**REMOVAL, **FLAG}, ["blue", *BOTH]),
    ],
)
def test_a_service_changes_before_the_groups_and_is_removed_after_them(edits: Edits, steps: list[str]) -> None:
    node = run_service(edits)
    snapshot = node.create_snapshot()
    order = order_pending_targets(list_target_statuses(snapshot), ())
    assert [step.label for step in order.steps] == steps
    assert all(step.changes for step in order.steps)
    assert decide_action(snapshot.components[REDIS], snapshot) is None


@pytest.mark.parametrize(
    ("edits", "effects"),
    [
        (ARGV, {"services.redis.argv": f"needs a rollout of {REDIS}"}),
        (REMOVAL, {"services.redis": f"needs a rollout of {REDIS}"}),
        (MOVE, {"services.redis.nodes": f"needs a rollout of {REDIS} (starts now on c)"}),
        ({"services.redis.nodes": ["a", "b", "c"]}, {"services.redis.nodes": "starts now on c"}),
        ({"services.redis.needed_by": []}, {"services.redis.needed_by": NEW_NEED}),
        ({"services.x": {"argv": "/bin/x", "nodes": ["b", "c"]}}, {"services.x": "starts now on b, c"}),
    ],
)
def test_apply_shows_what_a_change_of_a_service_needs(edits: Edits, effects: dict[str, str]) -> None:
    assert preview(run_service(edits)) == effects


def test_a_new_service_gets_the_current_revision_only_on_its_nodes() -> None:
    here = TwoRevisions(SERVICE)
    assert here.state.revisions.rollouts[REDIS] == RolloutState(here.new)
    assert REDIS in here.state.components
    elsewhere = TwoRevisions({**SERVICE, **MOVE})
    assert REDIS not in {*elsewhere.state.revisions.rollouts, *elsewhere.state.components}
    assert elsewhere.state.names.component_nodes[REDIS] == ("b", "c")


def test_a_request_changes_one_node_and_no_group() -> None:
    node = run_service(ARGV)
    plan = roll_out(node, "b")
    assert (plan["attempt"], plan["joined"], plan["interrupted"]) == (1, {}, [])
    assert not node.decide_revisions()
    assert roll_out(node, "a")["waiting_for"] == [f"{REDIS} on b to become ready"]
    report(node, "b", RolloutState(node.new, 1, node.old), ComponentState.READY)
    assert roll_out(node, "a")["attempt"] == 2
    take_revision(node)
    assert node.state.components[REDIS].spec.argv == ("/bin/redis", "new")
    assert not node.decide_revisions()


@pytest.mark.parametrize(
    ("is_changed", "state", "outcome"),
    [
        (True, ComponentState.STARTING, "waits"),
        (True, ComponentState.STOPPED, "waits"),
        (True, ComponentState.BACKOFF, "rejected"),
        (False, ComponentState.STARTING, "waits"),
        (False, ComponentState.BACKOFF, "requested"),
    ],
)
def test_a_node_changes_only_if_the_new_settings_work(is_changed: bool, state: ComponentState, outcome: str) -> None:
    node = run_service(ARGV)
    report(node, "b", RolloutState(node.new if is_changed else node.old), state)
    if outcome == "rejected":
        with pytest.raises(RequestRejected, match="it fails on b"):
            roll_out(node, "a")
    else:
        assert bool(roll_out(node, "a")["waiting_for"]) == (outcome == "waits")
    assert (REDIS in node.state.operator_requests) == (outcome == "requested")


def test_a_service_returns_if_its_new_revision_does_not_start() -> None:
    node = run_service(ARGV)
    roll_out(node, "a")
    take_revision(node)
    node.change(REDIS, state=ComponentState.STOPPING, ready_at=None, stop_cause=Cause(Reason.START_FAILED, "exited"))
    assert node.decide_revisions() == {REDIS: 1}


def test_a_moved_service_stops_when_it_is_ready_on_its_new_node() -> None:
    node = run_service(MOVE)
    assert roll_out(node, "a")["waiting_for"] == [f"{REDIS} on c to become ready"]
    report(node, "c", RolloutState(node.new), ComponentState.READY)
    roll_out(node, "a")
    take_revision(node)
    follow_revisions(node.state, 1.0)
    revisions = node.state.revisions
    assert REDIS not in {*node.state.components, *revisions.rollouts, *revisions.installed, *revisions.assigned}
    assert not any(status.is_pending for status in list_target_statuses(node.create_snapshot()))


def test_a_service_does_not_move_to_an_absent_node() -> None:
    node = run_service(MOVE)
    node.remove_node("c")
    with pytest.raises(RequestRejected, match="needs node c, which is absent"):
        roll_out(node, "a")


def test_a_service_is_not_removed_before_a_group_that_needs_it() -> None:
    node = run_service({**REMOVAL, **FLAG})
    assert not roll_out(node, "a", dry_run=True)["waiting_for"]
    with pytest.raises(RequestRejected, match="first run: yrnode rollout blue"):
        roll_out(node, "a")
    node.run({"blue": RolloutState(node.new, 1, node.old)})
    roll_out(node, "a")
    take_revision(node)
    assert REDIS not in node.state.components


@pytest.mark.parametrize("edits", [ARGV, MOVE, REMOVAL])
def test_a_new_daemon_keeps_the_revision_of_a_service(edits: Edits) -> None:
    node = run_service(edits)
    saved = node.state.revisions
    state = NodeState({}, node_name="a")
    state.revisions = RevisionView(saved.current, rendered=saved.rendered, rollouts=saved.rollouts)
    install_saved_revisions(state, saved.installed, 0.0)
    follow_revisions(state, 0.0)
    assert state.components[REDIS].spec.argv == ("/bin/redis", "old")
    assert REDIS not in state.groups


def test_a_node_loads_the_revision_of_a_service_that_only_another_node_has() -> None:
    node = TwoRevisions({})
    report(node, "b", RolloutState("7-00000000"), ComponentState.READY)
    assert "7-00000000" in list_needed_revisions(node.create_snapshot())


def read_statuses(node: TwoRevisions) -> list[TargetStatus]:
    """As `yrnode rollout` gets them."""
    return _parse_statuses(build_config_status(node.create_snapshot()))


@pytest.mark.parametrize(
    ("group_state", "service_state", "busy"),
    [
        (GroupState.STOPPING, ComponentState.FAILED, []),
        (GroupState.STOPPING, ComponentState.BACKOFF, []),
        (GroupState.STOPPING, ComponentState.STARTING, ["green"]),
        (GroupState.RUNNING, ComponentState.FAILED, ["green"]),
    ],
)
def test_a_group_that_waits_for_a_broken_service_does_not_delay_the_repair(
    group_state: GroupState, service_state: ComponentState, busy: list[str]
) -> None:
    node = run_service({**ARGV, "services.redis.needed_by": ["green"]})
    node.run({"green": RolloutState(node.old, 1, node.old)})
    record = replace(node.state.cluster.records["green"].record, generation=2, state=group_state)
    node.state.update_cluster(node.state.cluster.with_record("green", record, 2), 0.0)
    report(node, "b", RolloutState(node.old, good=node.old), service_state)
    assert [status.label for status in list_busy_targets(read_statuses(node), ())] == busy


@pytest.mark.parametrize(("needed_by", "busy"), [([], []), (["blue"], [f"{REDIS} on b"])])
def test_a_rollout_waits_only_for_a_service_that_a_group_needs(needed_by: list[str], busy: list[str]) -> None:
    node = run_service({**FLAG, "services.redis.needed_by": needed_by})
    report(node, "b", RolloutState(node.old, 1, node.old), ComponentState.STARTING)
    assert [status.label for status in list_busy_targets(read_statuses(node), ())] == busy


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize(
    ("state", "outcome"),
    [
        (ComponentState.READY, "requested"),
        (ComponentState.STOPPED, "waits"),
        (ComponentState.STARTING, "waits"),
        (ComponentState.BACKOFF, "rejected"),
        (ComponentState.FAILED, "rejected"),
    ],
)
def test_a_rollout_stops_no_group_that_cannot_start_again(is_new: bool, state: ComponentState, outcome: str) -> None:
    node = TwoRevisions({**SERVICE, **FLAG}) if is_new else run_service(FLAG)
    report(node, "b", RolloutState(node.new) if is_new else RolloutState(node.old, good=node.old), state)

    def request(**options: bool) -> dict[str, Any]:
        return request_rollout(node.state, RolloutStep("blue", **options), Cause(Reason.OPERATOR, "rollout"), 1.0)

    # An earlier step of the same rollout may repair the service.
    assert not request(dry_run=True)["waiting_for"]
    if outcome == "rejected":
        with pytest.raises(RequestRejected, match=f"blue cannot start without {REDIS} on b"):
            request()
    else:
        assert request()["waiting_for"] == ([f"{REDIS} on b ({state.value})"] if outcome == "waits" else [])
    assert ("blue" in node.state.operator_requests) == (outcome == "requested")
    assert request(force=True)["attempt"]


@pytest.mark.parametrize(
    ("group", "notes"), [("blue", [f"blue cannot start yet: it will wait for {REDIS} on b (failed)"]), ("green", [])]
)
def test_a_restart_names_the_service_that_it_will_wait_for(group: str, notes: list[str]) -> None:
    node = run_service({})
    report(node, "b", RolloutState(node.old, good=node.old), ComponentState.FAILED)
    assert list_revision_notes("restart", {group}, node.create_snapshot()) == notes


@pytest.mark.parametrize(("needed_by", "held"), [(["blue"], ["blue"]), (["green"], []), ([], [])])
def test_a_service_that_has_returned_holds_the_groups_that_need_it(needed_by: list[str], held: list[str]) -> None:
    node = run_service({**ARGV, **FLAG, "services.redis.needed_by": needed_by})
    report(node, "b", RolloutState(node.new, 1, node.old).return_to_good("exited"), ComponentState.READY)
    order = order_pending_targets(read_statuses(node), ())
    assert (order.returned, order.held) == ([REDIS], held)
    assert [step.label for step in order.steps] == ([] if held else ["blue"])


def test_the_name_of_a_service_has_no_dot() -> None:
    with pytest.raises(UsageError, match="cannot have a dot"):
        TwoRevisions({"services": {"a.b": {"argv": "/bin/x", "nodes": ["a"]}}})


@pytest.mark.parametrize(
    ("key", "value", "shown"),
    [
        ("argv", ["/bin/y", "--requirepass", "hunter2"], ["/bin/y", "--requirepass", "***"]),
        ("nodes", ["b"], ["b"]),
        ("env.API_TOKEN", "hunter2", "***"),
    ],
)
def test_the_name_of_a_service_makes_no_value_secret(key: str, value: object, shown: object) -> None:
    service = {"services.key-store": {"argv": ["/bin/x"], "nodes": ["a"]}}
    node = TwoRevisions({f"services.key-store.{key}": value}, service)
    of_file = diff_clusters(*(loaded.cluster for loaded in node.loaded))
    of_target = node.state.revisions.rendered[node.old].changes["service/key-store"]
    assert [change.new_value for change in (*of_file, *of_target)] == [shown, shown]
