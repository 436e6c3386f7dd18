"""Which weights are read ahead, when, and how much of them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.policy.snapshots import RANKS, record, serve, snapshot, spec, view
from yrnode.features.read_ahead.weight_uses import list_weight_uses
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.memory import MemoryRequirement, MemoryStatus
from yrnode.model.rendered import RenderedRevision, RevisionView
from yrnode.model.spec import WeightSource
from yrnode.policy.components.memory import compute_budget

GB = 1024**3
OLD, NEW = WeightSource("/old", "auto"), WeightSource("/new", "auto")
RENDERED = {
    revision: RenderedRevision(tuple(replace(spec(rank), weights=source) for rank in RANKS), (), {}, {})
    for revision, source in (("1", OLD), ("2", NEW))
}
PENDING = RevisionView("2", rendered=RENDERED, assigned={"serve": "1"}, installed={"serve": "1"})


@pytest.mark.parametrize(
    ("group", "state", "is_due"),
    [
        (serve(record(GroupState.STOPPING)), ComponentState.STOPPED, True),
        (serve(record()), ComponentState.STARTING, True),
        (serve(record()), ComponentState.READY, False),
        (serve(record()), ComponentState.UNHEALTHY, False),
        (serve(record(GroupState.STOPPING, 2)), ComponentState.READY, True),
        (serve(record(GroupState.STOPPING, 2), should_run=False), ComponentState.STOPPED, False),
        (serve(record(GroupState.FAILED, 2)), ComponentState.STOPPED, False),
    ],
)
def test_a_start_is_due_from_the_stop_until_ready(group: GroupView, state: ComponentState, is_due: bool) -> None:
    uses = list_weight_uses(snapshot(view(RANKS[0], state), group=group, revisions=PENDING))
    assert {source: len(use.due_starts) for source, use in uses.items()} == {OLD: is_due}


def test_a_rollout_reads_the_next_model_while_the_old_ranks_run() -> None:
    revisions = replace(PENDING, assigned={"serve": "2"})
    uses = list_weight_uses(snapshot(group=serve(record(GroupState.STOPPING, 2)), revisions=revisions))
    assert {source: len(use.due_starts) for source, use in uses.items()} == {NEW: 1}


@pytest.mark.parametrize(
    ("free", "total", "worker", "touched", "budget"),
    [
        (900, 1000, None, 0, 800),
        (900, 1000, MemoryRequirement(500 * GB), 0, 300),
        (700, 1000, MemoryRequirement(500 * GB), 200, 300),
        (400, 1000, MemoryRequirement(500 * GB, huge_pages=True), 0, 300),
        (550, 1000, MemoryRequirement(500 * GB), 0, 0),
        (3, 4, None, 0, 2),
    ],
)
def test_budget(free: int, total: int, worker: MemoryRequirement | None, touched: int, budget: int) -> None:
    assert compute_budget(MemoryStatus(free * GB, total * GB, ""), worker, touched * GB) == budget * GB
