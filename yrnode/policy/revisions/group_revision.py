"""Decide when a group gets another revision: for a rollout, for a rollback, or because it has not started yet.

Invariant: a request for a rollout or a start changes the revision that a group runs at most twice: forward to the
new one, and back to the good one if the new one fails. Every other restart keeps the revision. So a failed revision
runs again only after a new request, and no group alternates between two revisions.

The group record holds the `RolloutState`, and these rules keep the invariant:

1. The revision changes only in the write that begins a generation. So all members of a generation run the same one.
2. Going forward stores the request's `attempt`, and the revision that has served last as `good`. A rollback keeps
   `attempt`, so the request is not carried out again.
3. A rollback makes `good` the revision, which leaves none to roll back to. Later failures are ordinary restarts.
4. Groups that cannot run beside the good revision roll back in the same transaction (`joined_groups.py`). If one of
   them could not run afterwards, none rolls back, and the failed group restarts with the revision that it has.
5. A rollback keeps the API keys of the failed revision (`api_keys.py`).
6. A new or stopped group follows the current revision only until it starts, while none of its members runs.

`trial.py` decides whether a revision has failed. `tests/simulation/revisions/invariants.py` checks the invariant
under random faults (I, K and L).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from yrnode.model.action import WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupOperation
from yrnode.model.layout import ROUTER, GroupLayout
from yrnode.model.message import Message
from yrnode.model.revision import RolloutState, get_number, name_revision
from yrnode.policy.cluster import operator_requests
from yrnode.policy.cluster.fences import list_fenced_members
from yrnode.policy.components.cached_blocks import collides
from yrnode.policy.revisions import trial
from yrnode.policy.revisions.api_keys import take_failed_keys
from yrnode.policy.revisions.current import list_component_rollouts
from yrnode.policy.revisions.joined_groups import find_joined_groups, get_group_rollout, list_active_groups
from yrnode.policy.revisions.key_collisions import list_block_changes, may_share_keys
from yrnode.policy.revisions.withdrawal import must_withdraw


@dataclass(frozen=True)
class RevisionChange:
    """A restart that changes the revisions of groups. `rollouts`: by group, the state in its next generation."""

    cause: Cause
    rollouts: Mapping[str, RolloutState]


def decide_change(group: GroupView, update: WriteRecords | None, facts: Facts) -> RevisionChange | None:
    """Return the change of revisions that is due for the group, or None.

    `update`: what is due for the group's record apart from revisions.
    """
    restart = update if update and update.operation in (GroupOperation.RESTART, GroupOperation.FAIL) else None
    change = _roll_out(group, restart, facts) or _return_to_good(group, restart, facts)
    change = change or _follow_current(group, facts)
    is_writable = change and all(name in facts.cluster.records for name in change.rollouts)
    return change if is_writable else None


def _roll_out(group: GroupView, restart: WriteRecords | None, facts: Facts) -> RevisionChange | None:
    """Carry out a request after its drain, or as soon as one of its groups restarts anyway."""
    for name, rollout in operator_requests.find_requested_rollouts(facts).items():
        request = facts.operator_requests[name]
        names = (name, *rollout.joined_groups)
        is_drained = not (request.restart and request.restart.drain_s) or group.restart_request is not None
        restarts = restart is not None and not {group.name, *restart.coupled_records}.isdisjoint(names)
        if restarts or (name == group.name and is_drained and not must_withdraw(name, rollout, facts)):
            states = {}
            for other in names:
                is_start = rollout.is_start and other == name
                own = replace(rollout, attempt=get_last_attempt(other, facts), is_start=is_start)
                states[other] = get_group_rollout(other, facts).roll_out(own)
            reason = request.restart.reason if request.restart else request.reason
            return RevisionChange(restart.cause if restart else Cause(Reason.OPERATOR, reason), states)
    return None


def get_last_attempt(name: str, facts: Facts) -> int:
    """Return the highest attempt in the request and the record of a target."""
    request = facts.operator_requests.get(name)
    requested = request.rollout.attempt if request and request.rollout else 0
    return max(get_group_rollout(name, facts).attempt, requested)


def create_first_rollout(name: str, facts: Facts) -> RolloutState:
    """Return the state of a new group. An old request for a group of the same name does not apply to it."""
    current = facts.revisions.current
    return RolloutState(current, get_last_attempt(name, facts), follows_current=bool(current))


def _follow_current(group: GroupView, facts: Facts) -> RevisionChange | None:
    state = group.record.rollout
    revisions = facts.revisions
    layout = revisions.get_layout(revisions.current, group.name)
    if not state.follows_current or layout is None or revisions.is_provisional:
        return None
    # A node that has not read the current revision yet must not take the group back to an older one.
    is_newer = get_number(revisions.current) > get_number(state.revision)
    if not is_newer or not revisions.is_different(group.name, state.revision, revisions.current):
        return None
    # The start has emptied the cache only if it changed the format itself.
    good, planned = (revisions.get_layout(revision, group.name) for revision in (state.good, state.revision))
    if _have_colliding_blocks(good, layout) and not _have_colliding_blocks(good, planned):
        return None
    cause = Cause(Reason.START, Message("first start with {}", "以{} 首次启动", name_revision(revisions.current)))
    return RevisionChange(cause, {group.name: replace(state, revision=revisions.current)})


def _have_colliding_blocks(one: GroupLayout | None, other: GroupLayout | None) -> bool:
    return bool(one and other and may_share_keys(one, other) and list_block_changes(one, other))


def _return_to_good(group: GroupView, restart: WriteRecords | None, facts: Facts) -> RevisionChange | None:
    cause = trial.find_group_failure(group, restart, facts) if group.record.rollout.may_return else None
    if cause is None:
        return None
    cause = replace(cause, node=cause.node or facts.node_name)
    states = plan_rollback(group.name, str(cause), facts)
    return RevisionChange(cause, states) if states else None


def plan_rollback(group: str, reason: str, facts: Facts) -> dict[str, RolloutState] | None:
    """Return the next states of a failed group and of those that restart with it. None if they could not run."""
    failed = get_group_rollout(group, facts)

    def get_next(name: str) -> RolloutState:
        # A group that another rollout has changed keeps its revision, even during its own trial.
        state = get_group_rollout(name, facts)
        is_undone = state.revision == failed.revision or _needs_undone_transfer(group, name, state.revision, facts)
        return state.return_to_good(reason) if is_undone else state

    joined = find_joined_groups(group, lambda name: get_next(name).revision, facts)
    states = {name: get_next(name) for name in (group, *joined)}
    if any(_loses_needed_handoff(name, state.revision, facts) for name, state in states.items()):
        return None
    active = list_active_groups(facts)
    if any(_needs_undone_transfer(group, name, get_next(name).revision, facts) for name in active):
        return None
    returning = (name for name in joined if states[name].revision != get_group_rollout(name, facts).revision)
    if any(_has_other_transfer(group, name, states[name].revision, facts) for name in returning):
        return None
    return _take_failed_keys(states, facts) if _can_run(states, facts) else None


def _take_failed_keys(states: dict[str, RolloutState], facts: Facts) -> dict[str, RolloutState] | None:
    """Return the states with the API keys that the groups have now. None until those revisions are loaded."""
    kept = {}
    for name, state in states.items():
        is_undone = state != get_group_rollout(name, facts)
        if (final := take_failed_keys(name, state, facts.revisions) if is_undone else state) is None:
            return None
        kept[name] = final
    return kept


def _needs_undone_transfer(group: str, peer: str, revision: str, facts: Facts) -> bool:
    """Whether a peer with this revision depends on a change of the blocks that the group's rollback undoes."""
    is_later = get_number(revision) > get_number(get_group_rollout(group, facts).good)
    return is_later and _has_other_transfer(group, peer, revision, facts)


def _has_other_transfer(group: str, peer: str, revision: str, facts: Facts) -> bool:
    """Whether both the group and its peer exchange other blocks in this revision than in the group's good one."""
    back = get_group_rollout(group, facts).good
    if peer not in facts.group_layouts[group].peer_set:
        return False
    get_layout = facts.revisions.get_layout
    pairs = ((get_layout(back, name), get_layout(revision, name)) for name in (group, peer))
    return all(old and new and old.transfer_format != new.transfer_format for old, new in pairs)


def _loses_needed_handoff(name: str, revision: str, facts: Facts) -> bool:
    """Whether the revision lacks a handoff that the router needs.

    A router that has become `kind: relay` does not roll back with the group, and could no longer use it.
    """
    layout = facts.revisions.get_layout(revision, name)
    if layout is None or layout.hands_off or not facts.group_layouts[name].hands_off:
        return False
    reports = list_component_rollouts(ROUTER, facts).values()
    others = (facts.revisions.get_router_layout(report.rollout.revision) for report in reports)
    return any(router and router.hands_off and router.is_stage(name) for router in (facts.router_layout, *others))


def _can_run(states: Mapping[str, RolloutState], facts: Facts) -> bool:
    """Whether the nodes are present, the ports and devices free, and no other blocks have the same keys."""
    revisions = facts.revisions
    layouts = {name: found for name, state in states.items() if (found := revisions.get_layout(state.revision, name))}
    if len(layouts) < len(states) or any(operator_requests.is_paused(name, facts) for name in states):
        return False
    active = list_active_groups(facts) | layouts
    for name, layout in layouts.items():
        revision = states[name].revision
        others = [theirs for other, theirs in active.items() if other != name]
        # A group that waits for a fenced node in both revisions must not keep the others from rolling back.
        gone = set(list_gone_nodes(name, revision, facts)).difference(list_fenced_members(name, facts))
        if gone or any(map(layout.find_overlap, others)):
            return False
        kinds = (theirs.block_kind for theirs in others if theirs.block_format)
        has_other_blocks = layout.block_format != facts.group_layouts[name].block_format
        if has_other_blocks and any(collides(name, revision, kind, facts) for kind in kinds):
            return False
    return True


def list_gone_nodes(name: str, revision: str, facts: Facts) -> list[str]:
    """Return the absent nodes that a group needs in a revision. The cache works without those that are fenced."""
    layout = facts.revisions.get_layout(revision, name)
    if layout is None:
        return []
    cluster = facts.cluster
    return sorted(layout.node_set - cluster.nodes.keys() - set(cluster.fences if layout.is_cache else ()))
