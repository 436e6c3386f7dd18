"""Check the hosts of serving groups before a restart, so that no group stops that could not start again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from yrnode.model.errors import RequestRejected
from yrnode.model.grouping import group_pairs
from yrnode.model.restart_check import RestartCheck
from yrnode.model.text import shorten_names
from yrnode.node.state import NodeState
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import list_restart_findings
from yrnode.util.timing import run_with_timeout

TIMEOUT_S = 4.0
"""Shorter than the timeout of another node's request."""


async def check_own_host(
    state: NodeState, groups: Sequence[str], create_context: Callable[[str], PreflightContext | None]
) -> RestartCheck:
    """Check this host for each group with the revision that it runs, which a restart keeps."""
    assigned = state.revisions.assigned
    by_revision = group_pairs((assigned[name], name) for name in groups if name in assigned and name in state.groups)

    def check() -> RestartCheck:
        contexts = ((create_context(revision), names) for revision, names in by_revision.items())
        found = [each for context, names in contexts if context for each in list_restart_findings(context, names)]
        problem = next((finding.line for finding in found if finding.blocks_start), "")
        gap = next((f"{finding.name}: {finding.message}" for finding in found if finding.is_unchecked), "")
        return RestartCheck(state.redact(problem), state.redact(gap))

    try:
        return await run_with_timeout(asyncio.to_thread(check), TIMEOUT_S)
    except asyncio.TimeoutError:
        return RestartCheck(gap=f"no result within {TIMEOUT_S:g} s")


def reject_failing_start(target: str, checks: Mapping[str, RestartCheck]) -> None:
    """Raise RequestRejected if a node has found a problem. `checks`: by node."""
    by_problem = group_pairs((check.problem, node) for node, check in checks.items() if check.problem)
    if by_problem:
        problem, nodes = next(iter(by_problem.items()))
        outcome = "nothing was stopped, because the start would fail (--force restarts anyway)"
        raise RequestRejected(f"restart {target}: {outcome}; on {shorten_names(nodes)}: {problem}")


def describe_gaps(checks: Mapping[str, RestartCheck]) -> list[str]:
    """Return a line for each reason why hosts were not checked completely. `checks`: by node."""
    by_gap = group_pairs((check.gap, node) for node, check in checks.items() if check.gap)
    return [f"host checks incomplete on {shorten_names(nodes)}: {gap}" for gap, nodes in by_gap.items()]
