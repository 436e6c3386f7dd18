"""Repeat the checks of the host whose findings come with time, such as the end of a certificate."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckHistory
from yrnode.node.incidents.host_faults import has_dead_mount
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.policy.components.restart import HOST_CHECK
from yrnode.programs.base.preflight import clock_sync
from yrnode.programs.base.preflight.finding import (
    Finding,
    HostCheck,
    PreflightContext,
    Severity,
    Stage,
    apply_warn_only,
)
from yrnode.programs.base.preflight.parallel import run_concurrently
from yrnode.programs.host_checks import FULL_TIMEOUT_S, list_checks
from yrnode.telemetry.events import EventLog

FIRST_DELAY_S = 10.0
PERIOD_S = 60.0
_TIMEOUT = re.compile("no (answer|result) within")


@dataclass
class WatchedCheck:
    name: str
    check: HostCheck
    problems: list[Finding] = field(default_factory=list)
    _was_good: bool = False
    _timeouts: int = 0
    _due_at: float = 0.0

    def run(self, contexts: list[PreflightContext], now: float) -> None:
        """It blocks. A tool without an answer may stay blocked in the driver, so it is started ever more rarely."""
        if now < self._due_at:
            return
        found: list[Finding] = []
        for context in contexts:
            results = run_concurrently([(self.name, self.check)], context, FULL_TIMEOUT_S)
            found += apply_warn_only(results, context.host.cluster)
        self._timeouts = self._timeouts + 1 if any(_TIMEOUT.search(f.message) for f in found) else 0
        self._due_at = now + PERIOD_S * (2**self._timeouts - 1)
        # A single timeout proves nothing, neither a fault nor its end.
        if self._timeouts != 1:
            self.problems = [finding for finding in found if self._needs_operator(finding)]
            self._was_good = self._was_good or not any(map(_is_serious, found))

    def _needs_operator(self, finding: Finding) -> bool:
        """Most findings count only if they are new, since the operator has started the node despite them."""
        return finding.is_expiring or finding.blocks_start or (self._was_good and _is_serious(finding))


def _is_serious(finding: Finding) -> bool:
    is_adrift = finding.name == clock_sync.NAME and finding.severity is Severity.WARNING
    is_broken = finding.severity is Severity.BLOCKER or finding.may_fail_start
    return is_broken or is_adrift or bool(_TIMEOUT.search(finding.message))


async def watch_host(
    state: NodeState, events: EventLog, create_context: Callable[[str], PreflightContext | None]
) -> None:
    """`create_context`: for a revision."""

    def run_checks() -> None:
        contexts = list(filter(None, map(create_context, sorted(set(state.revisions.installed.values())))))
        for check in checks if contexts else ():
            check.run(contexts, time.monotonic())

    await asyncio.sleep(FIRST_DELAY_S)
    checks = [WatchedCheck(*named) for named in await asyncio.to_thread(list_checks, Stage.WATCH)]
    while True:
        if not has_dead_mount(state):
            await asyncio.to_thread(run_checks)
        explained = state.node_checks.get(HOST_CHECK, CheckHistory()).last_result.detail
        found = {
            f.name: (Cause(Reason.HOST_CHANGED, f"{f.name}: {f.message}", f.advice))
            for check in checks
            for f in check.problems
            if f.message not in explained
        }
        report_problems(state, events, "host", found)
        await asyncio.sleep(PERIOD_S)
