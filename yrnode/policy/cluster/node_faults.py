"""Read the faults that a node has published. Decisions read these, and never its problems."""

from __future__ import annotations

from yrnode.model.cause import Reason
from yrnode.model.incident import Problem
from yrnode.model.layout import RELAY, ROUTER

SERVICE_FAILURES = (Reason.SERVICE_FAILED, Reason.NO_REMEDY)


def is_about_router(problem: Problem) -> bool:
    """Whether the problem may explain why the router or its relay does not work."""
    still_works = problem.cause.reason in (Reason.DEADLY_REQUEST, Reason.FOREIGN_BACKEND)
    return problem.cause.component in (ROUTER, RELAY) and not still_works
