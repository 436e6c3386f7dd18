"""Decide which weights are read into the page cache before vLLM loads them."""

from __future__ import annotations

from dataclasses import dataclass, replace

from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupState
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.spec import Account, WeightSource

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
