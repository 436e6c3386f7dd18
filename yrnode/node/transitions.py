"""How an operation changes the view of a component, and a record that of a group. No I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.action import ComponentAction
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.model.cluster import ClusterState
from yrnode.model.facts import ComponentView, Failure, GroupView, NodeAbsence
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.lifecycle import FAILURE_RESET_S, ComponentOperation, ComponentState, get_next_state
from yrnode.model.spec import ComponentSpec
from yrnode.policy.components.phase import get_ready_since


def create_check_histories(spec: ComponentSpec) -> Mapping[str, CheckHistory]:
    return {check.name: CheckHistory() for check in spec.checks}


def reset_history(history: CheckHistory) -> CheckHistory:
    return replace(history, consecutive_failures=0, consecutive_successes=0, failing=False)


def get_decision_inputs(history: CheckHistory) -> tuple[object, ...]:
    """Return the parts of a check's history that decisions read, so that a repeated success causes no reconcile."""
    result = history.last_result
    return result.status, result.measurements, history.consecutive_failures, history.failing, history.passed


def postpone_start(view: ComponentView, lost_s: float) -> ComponentView:
    """Return the view without this time counted against its start, because nothing could be observed in it."""
    if view.state is not ComponentState.STARTING or view.deadline is None:
        return view
    last = view.last_progress
    return replace(view, deadline=view.deadline + lost_s, last_progress=last and replace(last, at=last.at + lost_s))


def postpone_group(group: GroupView, lost_s: float) -> GroupView:
    """Return the view without this time counted against the starts on other nodes."""
    starting_since = {node: since + lost_s for node, since in group.starting_since.items()}
    return replace(group, starting_since=starting_since, progress_until=group.progress_until + lost_s)


def postpone_absence(absence: NodeAbsence, lost_s: float) -> NodeAbsence:
    """Return the absence without this time counted as the node's silence."""
    absence = replace(absence, since=absence.since + lost_s, probed_at=absence.probed_at + lost_s)
    return replace(absence, unchanged_since=absence.unchanged_since + lost_s)


def apply_operation(before: ComponentView, action: ComponentAction, now: float) -> ComponentView:
    """Return the view at the beginning of the action's operation."""
    cause = action.cause
    state = get_next_state(before.state, action.operation)
    view = replace(before, state=state, since=now, cause=cause, deadline=None)
    match action.operation:
        case ComponentOperation.CLEAN:
            view = replace(view, cleanup_done=False, cleanup_blocker=None, memory=None, restart_request=None)
            view = replace(view, exit_cause=None, exited_at=None, exit_unobserved=False)
            return replace(view, stop_cause=None, fully_stopped=False)
        case ComponentOperation.START:
            # With a restart request, it would be stopped at once to be started again.
            view = replace(view, restart_request=None, fault_injected=False, ready_at=None, start_duration_s=None)
            restart_count = view.restart_count + bool(view.generation)
            view = replace(view, features={}, breaker=None, missing_protections=None, lacks_key_caches=False)
            view = replace(view, last_progress=None)
            return replace(view, restart_count=restart_count, checks=create_check_histories(view.spec))
        case ComponentOperation.MARK_READY:
            return replace(view, ready_at=now, start_duration_s=now - before.since)
        case ComponentOperation.MARK_RECOVERED:
            return replace(view, fault_injected=False)
        case ComponentOperation.START_SUCCESSOR:
            return replace(before, restart_request=None, succession=action.succession)
        case ComponentOperation.STOP:
            view = replace(view, lends_port=False, early_revision="", succession=None)
            view = replace(view, fully_stopped=False, stop_cause=cause, restart_request=None)
            view = replace(view, longest_start_s=max(view.longest_start_s, cause.worked_s))
            return _update_failures(view, cause, now)
        case ComponentOperation.BACK_OFF:
            view = replace(view, deadline=now + action.delay_s, failure_count=action.failure_count)
            return replace(view, pid=None, instance="")
        case ComponentOperation.FAIL:
            return replace(view, pid=None, instance="", failure_count=max(view.failure_count, action.failure_count))
        case ComponentOperation.FINISH_STOP:
            return replace(view, pid=None, instance="")
    return view


def _update_failures(view: ComponentView, cause: Cause, now: float) -> ComponentView:
    """Return the view with its last failure and its failure count updated for a stop.

    A stop by an operator clears the history: the next start is a new attempt.
    """
    if cause.reason is Reason.OPERATOR:
        return replace(view, last_failure=None, failure_count=0)
    previous = view.last_failure and view.last_failure.cause.reason
    # Earlier failures must not use up the restarts that may repair the damage.
    is_new_damage = cause.reason is Reason.DATA_CORRUPTED and previous is not Reason.DATA_CORRUPTED
    if is_new_damage or (view.ready_at is not None and now - view.ready_at >= FAILURE_RESET_S):
        view = replace(view, failure_count=0)
    return replace(view, last_failure=Failure(now, cause)) if cause.is_failure and not view.fault_injected else view


def apply_record(group: GroupView, record: GroupRecord, cluster: ClusterState, now: float) -> GroupView:
    """Return the view after the record was read."""
    old = group.record
    changed = replace(group, record=record)
    if not record.has_same_state(old):
        is_start = record.generation == old.generation and not record.backoff_s
        is_typical = is_start and record.incident is not None and record.incident.culprits[0].component
        stop_s = now - group.record_read_at if is_typical else None
        changed = replace(changed, record_read_at=now, ready_since=None, stop_duration_s=stop_s)
        changed = replace(changed, progress_until=-math.inf)
    elif (record.recovery.count, record.recovery.is_active) != (old.recovery.count, old.recovery.is_active):
        ready_since = get_ready_since(replace(changed, ready_since=None), cluster, now)
        changed = replace(changed, recovery_changed_at=now, ready_since=ready_since)
    if record.generation != old.generation:
        changed = replace(changed, stopped_on_purpose=False)
    if record.generation > old.generation and record.state is GroupState.STOPPING:
        # Whichever node began this generation, it is the restart that was requested.
        changed = replace(changed, restart_request=None)
    return changed
