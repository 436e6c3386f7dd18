"""Decide first, and explain afterwards. The daemon and the simulation get their actions from here."""

from __future__ import annotations

from contextlib import nullcontext

from yrnode.explain.incidents import group_actions
from yrnode.model.action import Action, Catch, PublishPhase, SaveRecord, WriteRecords
from yrnode.model.snapshot import Snapshot
from yrnode.policy import plan


def decide_actions(snapshot: Snapshot, catch: Catch = nullcontext) -> list[Action]:
    """Return the actions that `policy/` decides, with their explanations added.

    Each explanation runs in a context of `catch`. If it fails, the action stays as it was decided.
    """
    actions = plan.decide_actions(snapshot, catch)
    busy_groups: set[str] = set()
    for index, action in enumerate(actions):
        if isinstance(action, WriteRecords):
            busy_groups.update(action.records)
        elif isinstance(action, SaveRecord | PublishPhase):
            busy_groups.add(action.name)
        if isinstance(action, WriteRecords | PublishPhase):
            with catch(f"incident of {action.name}"):
                actions[index] = group_actions.complete_action(action, snapshot)
    for group in snapshot.groups.values():
        if group.name not in busy_groups:
            with catch(f"incident of {group.name}"):
                actions += filter(None, [group_actions.decide_action(group, snapshot)])
    return actions
