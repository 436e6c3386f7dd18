"""Repeat the checks of the host.

Those whose findings come with time, such as the end of a certificate, run every minute. While a component cannot
start, nearly all run, and more often, because its own error often points elsewhere.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace

from yrnode.model.cause import START_FAILURES, Cause, Reason
from yrnode.model.check_result import fail, ok
from yrnode.model.facts import ComponentView
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.message import Message, join_messages
from yrnode.model.npu import Npu, NpuSample
from yrnode.model.snapshot import NodeProblem
from yrnode.node.node_checks import record_node_check
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.policy.components.restart import HOST_CHECK, is_host_faulty
from yrnode.programs.base.preflight import clock_sync
from yrnode.programs.base.preflight.finding import (
    Finding,
    HostCheck,
    PreflightContext,
    Severity,
    Stage,
    apply_warn_only,
)
from yrnode.programs.base.preflight.parallel import run_each
from yrnode.programs.host_checks import FULL_TIMEOUT_S, list_checks, list_fault_checks
from yrnode.telemetry.events import EventLog

POLL_PERIOD_S = 1.0
PERIOD_S = 60.0
SHORT_PERIOD_S = 10.0
"""After the first run, and while a component cannot start."""


@dataclass
class CheckRecord:
    """The results of one check for one revision."""

    found: list[Finding] = field(default_factory=list)
    accepted: set[object] | None = None
    """The faults that have lasted since the first result. The operator has started the node despite them."""
    misses: int = 0
    """Runs in a row without a result."""
    timeouts: int = 0
    skipped_runs: int = 0
    """A tool without an answer may stay blocked in the driver, so it is started ever more rarely."""

    def add_result(self, found: list[Finding], reported: Iterable[Finding]) -> None:
        """Record the findings of one run of the check.

        `reported`: the present problems, which a new revision does not make acceptable.
        """
        self.misses = self.misses + 1 if any(finding.is_unchecked for finding in found) else 0
        self.timeouts = self.timeouts + 1 if any(finding.timed_out for finding in found) else 0
        self.skipped_runs = 2**self.timeouts - 2
        # A single miss proves nothing, neither a fault nor its end.
        if self.misses != 1:
            self.found = found
        if not self.misses:
            faults = set(map(_identify, filter(_is_serious, found))) - set(map(_identify, reported))
            self.accepted = faults if self.accepted is None else faults & self.accepted

    def list_faults(self) -> list[Finding]:
        """Return the findings that may explain a failed start, also those that `warn_only` names."""
        found = (finding for finding in self.found if not finding.refused_target)
        return [f for f in found if f.blocks_start or f.may_fail_start or (f.devices and self._is_unaccepted(f))]

    def list_changes(self, context: PreflightContext) -> list[Finding]:
        """Return the findings that need an operator, even while everything runs."""
        found = [finding for finding in self.found if not finding.refused_target]
        return [
            finding
            for finding, reduced in zip(found, apply_warn_only(found, context.host.cluster), strict=True)
            if finding.is_expiring or reduced.blocks_start or (_is_serious(reduced) and self._is_unaccepted(finding))
        ]

    def list_refusals(self, context: PreflightContext, targets: Collection[str]) -> list[Finding]:
        """Return the refusals of these targets, unless the operator has accepted them with `warn_only`."""
        return [f for f in self.found if f.refused_target in targets and f.name not in context.host.cluster.warn_only]

    def _is_unaccepted(self, finding: Finding) -> bool:
        is_accepted = self.accepted is None or _identify(finding) in self.accepted
        return finding.is_critical or not is_accepted


@dataclass
class HostWatch:
    """Repeats the host checks, and reports what has changed. `create_context` gets a revision."""

    state: NodeState
    events: EventLog
    create_context: Callable[[str], PreflightContext | None]

    def __post_init__(self) -> None:
        self._records: dict[str, dict[HostCheck, CheckRecord]] = {}
        self._failing: set[str] = set()
        self._changes: list[Finding] = []
        self._npus: NpuSample | None = None
        self._due_at = 0.0

    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at or _list_failing_revisions(self.state) != self._failing

    async def check_host(self) -> None:
        state = self.state
        # Each run would leave more blocked threads behind.
        if any(outage.ended_at is None for outage in state.mount_outages.values()):
            return
        is_first = not self._records
        self._set_failing(_list_failing_revisions(state))
        self._records = {r: self._records.get(r, {}) for r in sorted(state.revisions.installed.values())}
        results = [await asyncio.to_thread(self._check_revision, revision) for revision in self._records]
        state.npus = self._npus
        faults = [finding for found, _ in results for finding in found]
        # The start of the daemon has just reported the findings of the first run.
        self._changes = [] if is_first else [finding for _, found in results for finding in found]
        self._report_findings(faults, [finding for finding in self._changes if finding not in faults])
        self._due_at = time.monotonic() + (SHORT_PERIOD_S if is_first or self._failing else PERIOD_S)

    def _set_failing(self, revisions: set[str]) -> None:
        """Record the revisions whose starts fail.

        When that changes, a tool that has timed out is tried again at once.
        """
        for revision in revisions ^ self._failing:
            for record in self._records.get(revision, {}).values():
                record.skipped_runs = 0
        self._failing = revisions

    def _check_revision(self, revision: str) -> tuple[list[Finding], list[Finding]]:
        """Return the findings that may explain a failed start, and the changes of the host. Runs in a thread."""
        context = self.create_context(revision)
        if context is None:
            return [], []
        context = replace(context, record_npus=self._record_npus)
        is_failing = revision in self._failing
        watched = list_checks(Stage.WATCH)
        checks = list_fault_checks() if is_failing else watched
        records = {check: self._records[revision].get(check, CheckRecord()) for _, check in checks}
        self._records[revision] = records
        due = [(name, check) for name, check in checks if records[check].skipped_runs <= 0]
        for record in records.values():
            record.skipped_runs -= 1
        for (_, check), found in zip(due, run_each(due, context, FULL_TIMEOUT_S), strict=True):
            records[check].add_result(found, self._changes)
        changes = [finding for _, check in watched for finding in records[check].list_changes(context)]
        # A revision also has the targets that have long been rolled out to another one.
        targets = [target for target, installed in self.state.revisions.installed.items() if installed == revision]
        changes += (finding for _, check in watched for finding in records[check].list_refusals(context, targets))
        faults = [finding for record in records.values() for finding in record.list_faults()]
        return faults if is_failing else [], changes

    def _record_npus(self, devices: tuple[Npu, ...]) -> None:
        """Keep the latest sample of the NPUs. This runs in the thread of a check."""
        self._npus = NpuSample(devices, time.monotonic())

    def _report_findings(self, faults: list[Finding], changes: list[Finding]) -> None:
        state = self.state
        if faults:
            lines = join_messages("; ", (finding.line for finding in _merge_by_name(faults)))
            record_node_check(state, self.events, HOST_CHECK, fail(lines), Reason.HOST_FAULT)
        elif is_host_faulty(state):
            # Only once, because each passed check ends the delay of a restart.
            record_node_check(
                state,
                self.events,
                HOST_CHECK,
                ok(Message("no fault of the host prevents a start", "主机没有妨碍启动的故障")),
            )
        found = {finding.name: _create_problem(finding) for finding in _merge_by_name(changes)}
        report_problems(state, self.events, "host", found)


def _create_problem(change: Finding) -> NodeProblem:
    reason = Reason.REFUSED_SETTINGS if change.refused_target else Reason.HOST_CHANGED
    cause = Cause(reason, Message("{}: {}", "{}：{}", change.name, change.message), change.advice)
    return NodeProblem(cause, time.monotonic(), is_expiring=change.is_expiring)


def _is_serious(finding: Finding) -> bool:
    is_adrift = finding.name == clock_sync.NAME and finding.severity is Severity.WARNING
    is_broken = finding.severity is Severity.BLOCKER or finding.may_fail_start or bool(finding.devices)
    return is_broken or is_adrift or finding.is_unchecked


def _identify(finding: Finding) -> object:
    """Return what stays the same while a fault lasts. Its message may have figures that change."""
    return finding.name, finding.severity, finding.devices


def _merge_by_name(findings: list[Finding]) -> list[Finding]:
    """Merge the findings of each name, with all their messages and the first advice."""
    groups = group_pairs((finding.name, finding) for finding in findings).values()
    return [replace(same[0], message=join_messages("; ", dict.fromkeys(f.message for f in same))) for same in groups]


def _list_failing_revisions(state: NodeState) -> set[str]:
    views = (view for view in state.components.values() if _cannot_start(view, state))
    return {state.revisions.installed.get(view.spec.rollout_target, "") for view in views}


def _cannot_start(view: ComponentView, state: NodeState) -> bool:
    """Whether the component should run, but its last start has failed.

    The failed start of any rank counts, because the faulty node need not be the first to fail.
    """
    group = state.groups.get(view.spec.group or "")
    own = view.last_failure.cause if view.last_failure and view.failure_count else None
    cause = group.record.cause if group else own
    is_wanted = (group or view).should_run and view.state not in PAST_STARTUP
    return is_wanted and cause is not None and cause.reason in START_FAILURES
