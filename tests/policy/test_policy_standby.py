"""A standby neither slows nor blocks a start."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import DEATH, RANKS, snapshot, view
from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import ComponentView
from yrnode.policy.ranks.standby import find_end_reason, may_start_standby

RANK, PEER = RANKS


@pytest.mark.parametrize(
    ("changed", "starts", "ends"),
    [
        (view(RANK), True, False),
        (view(PEER, ComponentState.STARTING), False, False),
        (view(RANK, ComponentState.CLEANING, cause=DEATH), False, False),
        (view(RANK, ComponentState.CLEANING, cause=Cause(Reason.LEFTOVERS, "")), False, True),
        (view(PEER, ComponentState.CLEANING, cause=Cause(Reason.LEFTOVERS, "")), False, False),
        (view("worker", ComponentState.CLEANING, cause=Cause(Reason.INSUFFICIENT_MEMORY, "")), False, True),
    ],
)
def test_start_and_end(changed: ComponentView, starts: bool, ends: bool) -> None:
    s = snapshot(*(replace(v, spec=replace(v.spec, standby=True)) for v in (view(RANK), changed)))
    assert (may_start_standby(RANK, s), bool(find_end_reason(RANK, s))) == (starts, ends)
