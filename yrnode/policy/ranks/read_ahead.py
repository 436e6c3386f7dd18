"""Decide which weights are read into the page cache before vLLM loads them, and how much of them."""

from __future__ import annotations

from dataclasses import dataclass, replace

from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.memory import MemoryRequirement, MemoryStatus
from yrnode.model.spec import Account
from yrnode.model.weights import WeightSource

# Of all memory, for the processes that are about to start.
RESERVE_SHARE = 0.1
MIN_RESERVE_BYTES = 1024**3
DueStart = tuple[str, int, GroupState]
"""Group, generation and state. A group may wait for hours between its stop and its start, so both count."""


@dataclass(frozen=True)
class WeightUse:
    """The groups that load one model on this node. `account`: the user of the first one."""

    account: Account | None
    groups: tuple[str, ...] = ()
    due_starts: frozenset[DueStart] = frozenset()


def list_weight_uses(facts: Facts) -> dict[WeightSource, WeightUse]:
    """Return which groups need which weights. During a rollout, a group has the model of its next generation."""
    uses: dict[WeightSource, WeightUse] = {}
    for name, group in facts.groups.items():
        rendered = facts.revisions.rendered.get(facts.revisions.assigned.get(name, ""))
        spec = next(iter(rendered.list_specs(name)), None) if rendered else None
        if spec is not None and spec.weights is not None:
            use = uses.get(spec.weights, WeightUse(spec.account))
            due = {(name, group.record.generation, group.record.state)} if _is_start_due(group, facts) else set()
            uses[spec.weights] = replace(use, groups=(*use.groups, name), due_starts=use.due_starts | due)
    return uses


def _is_start_due(group: GroupView, facts: Facts) -> bool:
    if not group.should_run or group.record.state is GroupState.FAILED:
        return False
    return any(m.state not in PAST_STARTUP or group.must_stop(m) for m in facts.list_remaining_members(group))


def compute_budget(memory: MemoryStatus, worker: MemoryRequirement | None, touched_bytes: int) -> int:
    """Return how many bytes of weights may be resident. Those that already are count as free memory.

    `touched_bytes`: of the worker's shared memory. The kernel reports the rest as free, unless it is in huge pages.
    """
    untouched_bytes = max(0, worker.size_bytes - touched_bytes) if worker and not worker.huge_pages else 0
    reserve_bytes = max(MIN_RESERVE_BYTES, int(RESERVE_SHARE * memory.total_bytes))
    return max(0, memory.free_bytes - untouched_bytes - reserve_bytes)
