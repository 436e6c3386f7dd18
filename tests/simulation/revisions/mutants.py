"""Revisions without one of their rules. The simulation must detect every one of these mutants."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from tests.simulation.mutants import Mutant
from tests.simulation.revisions.cluster_files import (
    add_or_remove_group,
    break_group,
    change_block_format,
    change_flags,
    rename_group,
    switch_model,
)
from tests.simulation.revisions.faults import Change, simulate_changes
from tests.simulation.revisions.node import RevisionNode
from tests.simulation.revisions.steps import Step
from yrnode.model.action import Action
from yrnode.model.cluster import OperatorRequest
from yrnode.model.facts import GroupView
from yrnode.model.snapshot import Snapshot
from yrnode.node.state import NodeState
from yrnode.policy import plan
from yrnode.policy.components import cache, cached_blocks, component, start_blockers
from yrnode.policy.revisions import assignment, group_revision, trial


def inject(*changes: Change, needs_cache: bool = False) -> Callable[[int], object]:
    return lambda seed: simulate_changes(seed, changes, needs_replicas=True, needs_cache=needs_cache)


def use_seq_as_attempt(patch: pytest.MonkeyPatch) -> None:
    original = NodeState.accept_request

    def accept_request(state: NodeState, target: str, request: OperatorRequest) -> None:
        rollout = request.rollout and replace(request.rollout, attempt=request.seq)
        original(state, target, replace(request, rollout=rollout))

    patch.setattr(NodeState, "accept_request", accept_request)


def restore_no_texts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RevisionNode, "restore_texts", lambda node, needed: None)


def store_before_saving(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RevisionNode, "save_applied", lambda node, revision: None)


def start_from_installed_revision(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(assignment, "may_install", lambda target, members, snapshot: not members)
    patch.setattr(component, "_must_stop_for_revision", lambda view, snapshot: False)
    patch.setattr(component, "find_revision_blocker", lambda view, snapshot: "")


def always_follow_current(patch: pytest.MonkeyPatch) -> None:
    original = group_revision._follow_current

    def follow_current(group: GroupView, snapshot: Snapshot) -> group_revision.RevisionChange | None:
        record = replace(group.record, rollout=replace(group.record.rollout, follows_current=True))
        return original(replace(group, record=record), snapshot)

    patch.setattr(group_revision, "_follow_current", follow_current)


def keep_withdrawn_attempt(patch: pytest.MonkeyPatch) -> None:
    original = plan.decide_withdrawals

    def decide_withdrawals(snapshot: Snapshot, catch) -> Iterator[Action]:
        for action in original(snapshot, catch):
            rollout = snapshot.operator_requests[action.name].rollout
            if not rollout.withdrawn:
                yield replace(action, request=replace(action.request, rollout=replace(rollout, withdrawn="yes")))

    patch.setattr(plan, "decide_withdrawals", decide_withdrawals)


def never_return(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(trial, "find_group_failure", lambda group, update, snapshot: None)


def ignore_used_devices(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_blockers, "_find_used_resource", lambda group, snapshot: "")


def forget_left_blocks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cached_blocks, "record_left_blocks", lambda update, snapshot: update)


def start_worker_beside_old_ranks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cache, "_has_outgoing_writer", lambda snapshot: False)


OTHER_FORMAT = inject(Change([change_block_format]), needs_cache=True)
BACK_WITH_OTHER_FORMAT = inject(Change([switch_model]), Change([switch_model, change_block_format]), needs_cache=True)
PAUSE_AFTER_RETURN = Change([break_group], [(Step.RETURN_STARTING, "operator_pauses")])
LOST_TEXTS = Change([add_or_remove_group], [(Step.LOADED, "etcd_is_emptied"), (Step.LOADED, "disk_is_lost")])
LOST_WRITE = Change([change_flags], [(Step.STORED, "power_fails")])
WITHDRAWAL = Change([change_flags], [(Step.DRAINING, "substitute_exits")], drain_s=10.0)
MUTANTS = [
    Mutant("members keep their first revision", "I", inject(Change([change_flags])), start_from_installed_revision),
    Mutant(
        "a running group follows the current revision", "J", inject(Change([change_flags])), always_follow_current
    ),
    Mutant("attempt is replaced by seq", "K", inject(PAUSE_AFTER_RETURN), use_seq_as_attempt),
    Mutant("a withdrawal keeps the attempt", "L", inject(WITHDRAWAL), keep_withdrawn_attempt),
    Mutant("records are put back without texts", "M", inject(LOST_TEXTS), restore_no_texts),
    Mutant("apply without the disk first", "M: the applied revision", inject(LOST_WRITE), store_before_saving),
    Mutant("a faulty revision is retried", "M: blue does not return", inject(Change([break_group])), never_return),
    Mutant("used devices are ignored", "N", inject(Change([rename_group])), ignore_used_devices),
    Mutant("blocks end with their ranks", "O", BACK_WITH_OTHER_FORMAT, forget_left_blocks),
    Mutant("a new cache does not wait for old ranks", "O", OTHER_FORMAT, start_worker_beside_old_ranks),
]
