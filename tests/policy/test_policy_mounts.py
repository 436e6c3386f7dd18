"""While a mount does not answer, its users are neither restarted nor started, but they are stopped."""

from dataclasses import replace

import pytest

from tests.policy.snapshots import DEATH, FAILING, RANKS, TIERS, snapshot, view
from yrnode.model.cause import Reason
from yrnode.model.facts import MountOutage
from yrnode.model.group import GroupOperation
from yrnode.model.lifecycle import ComponentOperation as Op
from yrnode.model.lifecycle import ComponentState as S
from yrnode.policy.components import component
from yrnode.policy.components.mounts import end_outage
from yrnode.policy.group import decision

OUTAGE = MountOutage("log_dir", "/mnt/logs", tuple(TIERS), 10.0)
FAILS = view("router", checks={"acts": FAILING})
WAITS, RESTARTS = (Op.MARK_UNHEALTHY, Reason.MOUNT_UNRESPONSIVE), (Op.STOP, Reason.CHECK_FAILED)
CASES = {
    "a failing check": (FAILS, OUTAGE, WAITS),
    "the mount of others": (FAILS, replace(OUTAGE, components=RANKS), RESTARTS),
    "soon after a long outage": (FAILS, end_outage(OUTAGE, 80), WAITS),
    "long after it": (FAILS, end_outage(OUTAGE, 60), RESTARTS),
    "soon after a short one": (FAILS, end_outage(replace(OUTAGE, since=78), 80), RESTARTS),
    "a short one after a long one": (FAILS, end_outage(replace(end_outage(OUTAGE, 80), since=82), 84), WAITS),
    "passing checks": (view("router"), OUTAGE, None),
    "an exit": (view("router", exit_cause=DEATH), OUTAGE, (Op.STOP, Reason.EXITED)),
    "a request": (view("router", should_run=False), OUTAGE, (Op.STOP, Reason.OPERATOR)),
    "a late start": (view("router", S.STARTING, deadline=50.0), OUTAGE, None),
    "a start": (view("router", S.CLEANING, cleanup_done=True), OUTAGE, None),
    "a start afterwards": (view("router", S.STOPPED), end_outage(OUTAGE, 99), (Op.CLEAN, Reason.START)),
}


@pytest.mark.parametrize(("router", "outage", "expected"), CASES.values(), ids=CASES)
def test_a_component(router, outage, expected):
    action = component.decide_action(router, snapshot(router, mount_outages={"log_dir": outage}))
    assert (action and (action.operation, action.cause.reason)) == expected


@pytest.mark.parametrize(
    ("fields", "expected"), [({"checks": {"acts": FAILING}}, None), ({"exit_cause": DEATH}, GroupOperation.RESTART)]
)
def test_a_group_restarts_only_for_an_exit(fields, expected):
    s = snapshot(view(RANKS[0], **fields), mount_outages={"log_dir": OUTAGE})
    action = decision.decide_action(s.groups["serve"], s)
    assert (action and action.operation) == expected


@pytest.mark.parametrize(
    ("since", "outages", "may_stop"),
    [(95, {"log_dir": OUTAGE}, False), (50, {}, False), (50, {"log_dir": OUTAGE}, True)],
)
def test_a_blocked_stop_does_not_hold_up_the_lower_tiers(since, outages, may_stop):
    s = snapshot(view("router", S.STOPPING, since=since), mount_outages=outages)
    assert component.may_stop(s.components["worker"], s) is may_stop


def test_the_culprit_of_a_postponed_restart_is_the_rank_that_exited_first():
    s = snapshot(
        *(view(r, S.STOPPING, stop_cause=DEATH, exited_at=at) for r, at in zip(RANKS, (60, 50), strict=True))
    )
    assert decision.decide_action(s.groups["serve"], s).cause.component == RANKS[1]
