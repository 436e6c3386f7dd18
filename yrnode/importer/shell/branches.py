"""Follow a condition whose result is not known before the script runs, such as `[ -d /models ]`.

Both branches are followed, and one is kept: the one that starts something, or else the one that goes on. Whatever
differs between them gets the doubts of the condition. So a check that only prints a message or ends with an error
needs no note, and every other difference is reported if a process depends on it.
"""

from collections.abc import Callable
from typing import NamedTuple

from yrnode.importer.shell.context import Findings, RunContext, ShellJump
from yrnode.importer.shell.state import EXPECTED, Doubts, ExitStatus, ShellState

_CHECK = "a check that exits the script with an error; it is assumed to pass"


class _Branch(NamedTuple):
    state: ShellState
    findings: Findings
    status: ExitStatus
    jump: ShellJump | None

    @property
    def has_effect(self) -> bool:
        return bool(self.findings.processes or self.findings.unread)

    @property
    def is_error(self) -> bool:
        return self.jump is not None and self.jump.command == "exit" and self.status.code != 0

    @property
    def preference(self) -> tuple[bool, ...]:
        has_server = any(found.process.serve_arguments is not None for found in self.findings.processes)
        return has_server, not self.is_error, bool(self.findings.processes), self.jump is None


def follow_branches(
    context: RunContext,
    condition: ExitStatus,
    on_success: Callable[[], ExitStatus],
    on_failure: Callable[[], ExitStatus],
) -> ExitStatus:
    runs = (on_failure, on_success) if condition.code else (on_success, on_failure)
    if not condition.doubts:
        return runs[0]()
    first, second = (_try_branch(context, run) for run in runs)
    kept, other = (second, first) if second.preference > first.preference else (first, second)
    context.state = kept.state
    context.budget.spend(5 + len(kept.state.variables) / 20)
    doubts = condition.doubts
    is_expected = condition.basis == EXPECTED and kept is first
    processes = kept.findings.processes
    status = kept.status
    if other.has_effect:
        context.findings.unread.extend(doubts)
    if other.is_error and not kept.is_error:
        context.dropped |= dict.fromkeys(doubt._replace(reason=_CHECK) for doubt in doubts)
    else:
        _doubt_differences(kept, other, doubts, condition.unset_variable if is_expected else "")
        if not is_expected:
            processes = [found._replace(doubts=found.doubts | doubts) for found in processes]
        if kept.findings.output != other.findings.output:
            kept.findings.output.append(("", doubts))
        if bool(status.code) != bool(other.status.code) or other.status.doubts:
            basis = condition.basis if kept is first and status.basis in ("", condition.basis) else ""
            basis = "" if status.doubts and not status.basis else basis
            status = ExitStatus(status.code, status.doubts | other.status.doubts | doubts, basis)
    context.findings.processes.extend(processes)
    context.findings.unread.extend(kept.findings.unread)
    context.findings.output.extend(kept.findings.output)
    if kept.jump:
        kept.jump.status = status
        raise kept.jump
    return status


def _try_branch(context: RunContext, run: Callable[[], ExitStatus]) -> _Branch:
    state, findings = context.state, context.findings
    context.state = context.copy_state()
    context.findings = Findings([], [], [])
    try:
        status = run()
        return _Branch(context.state, context.findings, status, None)
    except ShellJump as jump:
        return _Branch(context.state, context.findings, jump.status, jump)
    finally:
        context.state, context.findings = state, findings


def _doubt_differences(kept: _Branch, other: _Branch, doubts: Doubts, defaulted: str) -> None:
    """Add the doubts to the variables in which two branches differ.

    `defaulted`: a variable that gets its default value, as with `${X:-default}`.
    """
    state = kept.state
    for name in {**state.variables, **other.state.variables}:
        own, alternative = state.get(name), other.state.get(name)
        if own is alternative or name == defaulted:
            continue
        is_same = (own.value, own.exported, own.removed) == (
            alternative.value,
            alternative.exported,
            alternative.removed,
        )
        added = alternative.doubts if is_same else alternative.doubts | doubts
        is_exported = own.exported or (own.value is None and alternative.exported)
        state.variables[name] = own._replace(doubts=own.doubts | added, exported=is_exported)
        if (alternative.exported or alternative.removed) and not is_exported:
            state.assumptions = {**state.assumptions, **dict.fromkeys(doubts, "exit")}
    skipped_by = {**other.state.assumptions}
    if other.jump and not (kept.jump and kept.jump.command == other.jump.command):
        skipped_by |= dict.fromkeys(doubts, other.jump.command if other.jump.levels == 1 else "exit")
    if any(getattr(state, key) != getattr(other.state, key) for key in ("sourced", "functions", "directory")):
        skipped_by |= dict.fromkeys(doubts, "exit")
    if state.arguments != other.state.arguments:
        skipped_by |= dict.fromkeys(doubts, "return")
    state.assumptions = {**skipped_by, **state.assumptions}
