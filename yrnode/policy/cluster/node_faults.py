"""Read the faults that a node has published. Decisions read these, and never its problems.

Daemons before 0.6.0 neither publish nor read them, so this module also translates from and to their problems.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from yrnode.model.cause import Reason
from yrnode.model.incident import NodeFaults, NodeHealth, Problem, RankFault
from yrnode.model.layout import RELAY, ROUTER

SERVICE_FAILURES = (Reason.SERVICE_FAILED, Reason.NO_REMEDY)


def read_faults(health: NodeHealth) -> NodeFaults:
    return health.faults or _derive_earlier_faults(health.problems)


def _derive_earlier_faults(problems: Sequence[Problem]) -> NodeFaults:
    """Apply the rules of 0.5.0, whose problems can no longer change."""
    reasons = {problem.cause.reason for problem in problems}
    return NodeFaults(
        ranks=tuple(RankFault(problem.interrupts, problem.cause) for problem in problems if problem.interrupts),
        is_router_impaired=any(map(is_about_router, problems)),
        is_service_failing=not reasons.isdisjoint(SERVICE_FAILURES),
        is_host_faulty=Reason.HOST_FAULT in reasons,
    )


def is_about_router(problem: Problem) -> bool:
    """Whether the problem may explain why the router or its relay does not work."""
    still_works = problem.cause.reason in (Reason.DEADLY_REQUEST, Reason.FOREIGN_BACKEND)
    return problem.cause.component in (ROUTER, RELAY) and not still_works


def adapt_to_earlier_nodes(health: NodeHealth) -> NodeHealth:
    """Let the first problems name the router exactly if it is impaired, which is how earlier nodes read that."""
    if read_faults(health).is_router_impaired:
        ordered = sorted(health.problems, key=lambda p: not (p.interrupts or p.blocks or is_about_router(p)))
        return replace(health, problems=tuple(ordered))
    return replace(health, problems=tuple(map(_remove_router, health.problems)))


def _remove_router(problem: Problem) -> Problem:
    return replace(problem, cause=replace(problem.cause, component="")) if is_about_router(problem) else problem
