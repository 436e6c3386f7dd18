"""Decide what follows from the check `answers`.

One broken kind of probe is a problem, and fails a rollout. With two, or with wrong cache hits, the model has
collapsed, and its group does not count as serving. `collapses.py` decides whether it then leaves the router and
restarts.
"""

from __future__ import annotations

import math
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckName
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.lifecycle import FAILURE_RESET_S, PAST_STARTUP
from yrnode.model.message import Message
from yrnode.model.spec import CheckSpec
from yrnode.policy.ranks.failed_handoffs import awaits_handoff, find_failed_handoff

ANSWERS_CHECK: CheckName = "answers"


def _get_check(rank: ComponentView) -> CheckSpec | None:
    return next((c for c in rank.spec.checks if c.name == ANSWERS_CHECK and c.off_reason is None), None)


def find_wrong_answers(rank: ComponentView) -> Cause | None:
    history = rank.checks.get(ANSWERS_CHECK)
    if history is None or not history.failing or not history.last_result.measurements.get("broken"):
        return None
    return Cause(
        Reason.WRONG_ANSWERS,
        Message("gives wrong answers", "回答有误"),
        history.last_result.detail,
        rank.name,
        still_answers=True,
    )


def has_collapsed(rank: ComponentView) -> bool:
    return bool(find_wrong_answers(rank) and rank.checks[ANSWERS_CHECK].last_result.measurements.get("collapsed"))


def find_collapse(rank: ComponentView) -> Cause | None:
    """Return a cause if the model has collapsed, and the cluster file lets the check act."""
    cause = find_wrong_answers(rank)
    if cause is None or not has_collapsed(rank):
        return None
    check = _get_check(rank)
    may_act = check is not None and (check.postponed or check).triggers_restart
    return replace(cause, reason=Reason.MODEL_COLLAPSED) if may_act else None


def get_completed_request(rank: ComponentView) -> float:
    """Return the time of the last request for a round of probes that the check's result includes."""
    return rank.get_result(ANSWERS_CHECK).measurements.get("requested_at", -math.inf)


def list_probed_ranks(group: GroupView, facts: Facts) -> list[ComponentView]:
    return [rank for rank in facts.list_remaining_members(group) if _get_check(rank)]


def was_restart_useless(rank: ComponentView, facts: Facts) -> bool:
    """Whether the model has collapsed again soon after a restart for that reason."""
    if facts.groups[rank.restart_unit].record.cause.reason is not Reason.MODEL_COLLAPSED:
        return False
    history = rank.checks[ANSWERS_CHECK]
    # A new daemon finds an old collapse again, long after the rank has become ready.
    return not history.passed or rank.ready_at is None or history.failing_since - rank.ready_at < FAILURE_RESET_S


def find_failed_trial(group: GroupView, facts: Facts) -> Cause | None:
    """Return why the group's new revision has failed, if a rank of this node gives wrong answers or no handoff."""
    causes = (find_wrong_answers(rank) or find_failed_handoff(rank) for rank in _list_ranks_on_trial(group, facts))
    cause = next(filter(None, causes), None)
    return cause and replace(cause, reason=Reason.CHECK_FAILED)


def awaits_probes(group: GroupView, facts: Facts) -> bool:
    """Whether a rank of this node has yet to pass its first round of probes with the group's new revision."""
    return any(
        (_get_check(rank) and not rank.checks[ANSWERS_CHECK].passed) or awaits_handoff(rank, facts)
        for rank in _list_ranks_on_trial(group, facts)
    )


def _list_ranks_on_trial(group: GroupView, facts: Facts) -> list[ComponentView]:
    members = facts.list_remaining_members(group) if group.record.rollout.may_return else ()
    return [member for member in members if member.state in PAST_STARTUP and not group.must_stop(member)]
