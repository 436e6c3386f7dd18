"""Add to the problem of a collapsed rank what yrnode does about it."""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Reason
from yrnode.model.incident import Problem
from yrnode.model.snapshot import Snapshot
from yrnode.policy.ranks import collapses, wrong_answers


def explain_collapse(problem: Problem, snapshot: Snapshot) -> Problem:
    """Return the problem with the reason why the group does not restart. Other problems are returned unchanged.

    Only a group that has had its restart keeps the kind `model-collapsed`, whose advice says so.
    """
    rank = snapshot.components.get(problem.cause.component)
    if problem.cause.reason is not Reason.MODEL_COLLAPSED or rank is None or not wrong_answers.has_collapsed(rank):
        return problem
    reason = Reason.MODEL_COLLAPSED if wrong_answers.was_restart_useless(rank, snapshot) else Reason.WRONG_ANSWERS
    message = "; ".join(filter(None, (problem.cause.message, collapses.describe_restart_obstacle(rank, snapshot))))
    return replace(problem, cause=replace(problem.cause, reason=reason, message=message))
