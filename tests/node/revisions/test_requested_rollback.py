"""Which groups the traffic check watches, and the rollback that it requests. Blue has just got revision 2."""

from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.node.revisions.two_revisions import TwoRevisions
from tests.support.commands import call_yrnode
from yrnode.cli.rollout import Rollout
from yrnode.cli.traffic_check import choose_watched_groups
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import CommandFailed, RequestRejected
from yrnode.model.revision import RolloutState
from yrnode.node.operator.rollout_requests import RollbackRequest, request_rollback
from yrnode.policy.revisions.traffic_check import TrafficResult, WatchedGroup
from yrnode.policy.revisions.withdrawal import decide_withdrawals

CAUSE = Cause(Reason.OPERATOR, "rollback requested")
DONE = ("updated", "good")


def update_blue():
    two = TwoRevisions({"groups.blue.args.seed": 1, "groups.green.args.seed": 1})
    two.run({"blue": RolloutState(two.new, 1, two.old, has_served=True)})
    return two


def request(two, revision=""):
    request_rollback(two.state, RollbackRequest("blue", revision or two.new, "fails requests"), CAUSE, 1.0)


def test_the_group_rolls_back_after_its_drain():
    request(two := update_blue())
    assert two.decide_revisions() == {}
    two.state.request_group_restart("blue", CAUSE)
    assert two.decide_revisions() == {"blue": 1}


def test_the_request_ends_with_its_generation():
    request(two := update_blue())
    stored = two.state.operator_requests["blue"]
    two.state.accept_request("blue", replace(stored, restart=replace(stored.restart, generation=0)))
    two.state.request_group_restart("blue", CAUSE)
    assert two.decide_revisions() == {"blue": 2}


def test_the_rollback_is_withdrawn_if_the_other_replica_fails_during_the_drain():
    def list_withdrawals():
        return list(decide_withdrawals(two.create_snapshot(), lambda _: nullcontext()))

    request(two := update_blue())
    two.state.pending_writes = frozenset()
    assert list_withdrawals() == []
    two.remove_node("c")
    [withdrawal] = list_withdrawals()
    assert withdrawal.request.restart is None


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_resumed_rollout_stops_at_a_warning_about_its_last_replica(is_confirmed):
    config = build_config(a="updated", b="x")
    rollout = Rollout(Mock(stop_at_warning=True, warning_confirmed=is_confirmed), Mock())
    slow = TrafficResult(WatchedGroup("a", ("b",)), "compared", warnings=("is slow",))
    vars(rollout).update(_check_traffic=Mock(return_value=[slow]), _roll_out=Mock())
    with nullcontext() if is_confirmed else pytest.raises(CommandFailed, match="stopped after a warning"):
        rollout._carry_out([(config["targets"][1], {"has_outage": False, "joined": {}})], config)
    assert rollout._roll_out.called is is_confirmed


def test_a_restart_that_would_do_harm_or_nothing_is_refused():
    with pytest.raises(RequestRejected, match="another rollout has changed it"):
        request(update_blue(), "3-00000000")
    two = update_blue()
    two.remove_node("c")
    with pytest.raises(RequestRejected, match="no other replica would serve"):
        request(two)
    two = update_blue()
    two.run({"blue": RolloutState(two.new, 1, two.new)})
    with pytest.raises(RequestRejected, match="revision 2 already counts as good"):
        request(two)


def build_config(**states):
    """A state is `updated`, `good`, `stopped`, or the flag that a pending group gets."""
    targets = [
        {
            "name": name,
            "tier": "engine",
            "progress": "stopped" if state == "stopped" else "ready",
            "revision": 2 if state in DONE else 1,
            "good": 2 if state == "good" else 1,
            "pending": state not in DONE,
            "changes": [] if state in DONE else [{"key": f"groups.{name}.args.{state}", "new_value": 1}],
        }
        for name, state in states.items()
    ]
    return {"revision": 2, "replicas": [], "replica_sets": [["a", "b", "c"]], "targets": targets}


@pytest.mark.parametrize(
    ("before", "now", "step", "expected"),
    [
        ("x x x", "updated x x", "a", {"a": ("b", "c")}),
        ("x x x", "updated updated x", "b", {"b": ("c",)}),
        ("x x x", "updated updated x", "ab", {"a": ("c",), "b": ("c",)}),
        ("x x x", "updated updated updated", "c", {"c": ()}),
        ("x x x", "good updated x", "b", {"b": ("c",)}),
        ("x x x", "good good updated", "c", {"c": ()}),
        ("good x x", "good updated x", "b", {"b": ("a", "c")}),
        ("x x y", "updated updated updated", "c", {"c": ("a", "b")}),
        ("updated updated x", "updated updated updated", "c", {"c": ()}),
        ("x x x", "updated updated updated", "abc", {"a": (), "b": (), "c": ()}),
        ("x x x", "updated stopped stopped", "a", {"a": ()}),
    ],
)
def test_a_group_is_compared_with_the_replicas_that_lack_its_change(before, now, step, expected):
    configs = (build_config(**dict(zip("abc", states.split(), strict=True))) for states in (before, now))
    watched = choose_watched_groups(set(step), *configs)
    assert {group.name: group.old_replicas for group in watched if not group.is_earlier} == expected


def test_the_replicas_of_earlier_steps_are_read_again():
    configs = build_config(a="x", b="x", c="x"), build_config(a="updated", b="updated", c="x")
    assert choose_watched_groups({"b"}, *configs)[-1] == WatchedGroup("a", ("c",), is_earlier=True)


@pytest.mark.parametrize(
    "words",
    [("rollout", "--traffic-check=some"), ("deploy", "--traffic-timeout=soon"), ("apply", "--traffic-check=all")],
)
def test_a_wrong_option_is_one_line(words):
    done = call_yrnode(*words)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert "--traffic-" in done.stderr
