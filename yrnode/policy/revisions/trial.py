"""Decide whether a new revision has failed, or has become the good one.

It has failed with wrong answers, a stuck start, the first failure before it is ready, or the third one. It has also
failed if the traffic check of a rollout reports that.
Only failures that count against the restart limit matter, and a problem of the host that prevents its first two
starts. It is good after 10 minutes ready, or at once if none is good yet. One that has been ready also becomes good
with the next rollout, which therefore rolls back to what served just before it. A trial lasts at least until the
other groups of its rollout have started.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.action import WriteRecords
from yrnode.model.cause import COUNTED_REASONS, HOST_PROBLEMS, REJECTIONS, Cause, Reason
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupKind, GroupState
from yrnode.model.lifecycle import FAILURE_RESET_S, ComponentState
from yrnode.model.revision import RolloutState
from yrnode.policy.components.component import find_exemption, find_withheld_failure
from yrnode.policy.ranks import wrong_answers
from yrnode.policy.ranks.stuck_starts import find_stuck_trial
from yrnode.policy.revisions.withdrawal import is_serving

MAX_FAILURES = 3
_START_FAILURES = (*REJECTIONS, Reason.START_FAILED, Reason.START_TIMEOUT)
_AFTER_FAILURE = (ComponentState.STOPPING, ComponentState.BACKOFF, ComponentState.FAILED)


def record_success(state: RolloutState, ready_since: float | None, now: float) -> RolloutState | None:
    """Return the next state if the revision has just served for the first time, or has become the good one."""
    if ready_since is None or state.good == state.revision:
        return None
    if not state.good or now - ready_since >= FAILURE_RESET_S:
        return replace(state, good=state.revision, has_served=False)
    return None if state.has_served else replace(state, has_served=True)


def awaits_joined_groups(group: GroupView, facts: Facts) -> bool:
    """Whether a group of the same rollout still starts. If that fails, this group has to roll back with it."""
    record = group.record
    if not record.rollout.may_return or record.began_at is None:
        return False
    others = {name: stored.record for name, stored in facts.cluster.records.items() if name != group.name}
    joined = {name: other.rollout for name, other in others.items() if other.began_at == record.began_at}
    untried = (name for name, state in joined.items() if state.may_return and not state.has_served)
    return any(not is_serving(name, facts) for name in untried)


def find_group_failure(group: GroupView, update: WriteRecords | None, facts: Facts) -> Cause | None:
    """Return why the group's new revision has failed, or None.

    `update`: the restart or failure of the group that is due, if any.
    """
    if found := wrong_answers.find_failed_trial(group, facts) or find_stuck_trial(group, facts):
        return found
    members = facts.list_remaining_members(group)
    if update is not None:
        if failure := _get_reported_failure(group, facts):
            return Cause(Reason.CHECK_FAILED, failure, component=members[0].name if members else "")
        cause = update.cause
        record = update.record
        if cause.reason in HOST_PROBLEMS:
            # A revision that requests more memory than a device has looks like a busy device.
            is_repeated = cause.reason is group.record.cause.reason
            return cause if is_repeated and not group.record.rollout.has_served else None
        is_counted = record.failures > group.record.failures or cause.reason is Reason.CONFIGURATION
        is_early = cause.reason in _START_FAILURES or any(member.ready_at is None for member in members)
        is_last = record.failures >= MAX_FAILURES or record.state is GroupState.FAILED
        return cause if is_counted and (is_early or is_last) else None
    if group.kind is GroupKind.SERVING:
        current = (member for member in members if not group.must_stop(member))
        return next(filter(None, (_find_failed_start(member, facts) for member in current)), None)
    # A worker may still show its failure in an earlier attempt with the same revision.
    tried = (w for w in members if w.stop_cause is None or w.group_generation >= group.record.generation)
    if group.record.rollout.has_served:
        # A worker that joins a running cache may fail its first start, and a rollback would empty the cache.
        tried = (w for w in tried if w.failure_count >= MAX_FAILURES or w.state is ComponentState.FAILED)
    return next(filter(None, (find_component_failure(worker, facts) for worker in tried)), None)


def _get_reported_failure(group: GroupView, facts: Facts) -> str:
    request = facts.operator_requests.get(group.name)
    restart = request.restart if request else None
    return restart.failure if restart and restart.generation == group.record.generation else ""


def find_component_failure(component: ComponentView, facts: Facts) -> Cause | None:
    """Return why the new revision of a component that restarts alone has failed, or None."""
    if failed := _find_failed_start(component, facts):
        return failed
    cause = component.stop_cause or component.cleanup_blocker
    state = component.state
    if cause is None or state not in _AFTER_FAILURE or facts.revisions.is_outdated(component.spec.rollout_target):
        return None
    has_given_up = state is ComponentState.FAILED
    if cause.reason not in COUNTED_REASONS or (find_exemption(component, facts) and not has_given_up):
        return None
    has_failed = component.ready_at is None or component.failure_count >= MAX_FAILURES or has_given_up
    return replace(cause, component=component.name) if has_failed else None


def _find_failed_start(component: ComponentView, facts: Facts) -> Cause | None:
    """Return the cause of a failed start that `restarts.only_exits` does not repeat.

    Its revision still rolls back.
    """
    if component.state is not ComponentState.STARTING or facts.revisions.is_outdated(component.spec.rollout_target):
        return None
    return None if find_exemption(component, facts) else find_withheld_failure(component, facts)
