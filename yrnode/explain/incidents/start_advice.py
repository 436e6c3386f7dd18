"""What the history of a host adds to the advice on a failed start."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from yrnode.model.cause import START_FAILURES, Cause, Reason
from yrnode.model.group import GroupRecord
from yrnode.model.incident import Problem
from yrnode.model.layout import SERVICE
from yrnode.model.snapshot import Snapshot
from yrnode.model.start_history import StartHistory
from yrnode.policy.group.failed_starts import RECOMPILE_AFTER

NOTES = {
    "served": ("this revision has served on {served_on} before", "该修订版本曾在 {served_on} 上正常服务。"),
    "rebooted": ("the host has rebooted since", "此后主机重启过。"),
    "changed": ("changed since: {changes}", "此后的变化：{changes}。"),
    "unchanged": ("no change of packages, files or variables was found", "未发现软件包、文件或环境变量有变化。"),
    "remained": ("compiled files remain, as in {compile_dir}", "此前的编译产物仍在，例如 {compile_dir}。"),
    "recompiles": ("this start gets an empty directory for compiled files", "本次启动改用空的编译目录。"),
    "recompiled": ("the attempt with an empty directory for compiled files failed", "改用空编译目录的尝试也已失败。"),
}
"""The notes that follow the text of the advice, in English and Chinese."""
REPEATED_REASONS = (Reason.REPEATED_FAILURES, Reason.RESTART_LIMIT)


def find_history(group: str, failure: Cause, record: GroupRecord, snapshot: Snapshot) -> StartHistory | None:
    """Return it for the failed start of a rank whose settings have served on its host."""
    if failure.reason not in (*START_FAILURES, Reason.CONFIGURATION) or failure.component.startswith(f"{SERVICE}/"):
        return None
    if record.incident and record.rollout.returned_from and not record.failures:
        # The failure is that of the revision from which the group has returned.
        return None
    if failure.node == snapshot.node_name:
        return snapshot.start_histories.get(group)
    report = snapshot.cluster.phase_reports(group).get(failure.node)
    return report.history if report else None


def attach_history(problem: Problem, snapshot: Snapshot) -> Problem:
    """Add the host's start history to the problem of a component that fails to start.

    A component without a group has no phase, so its history reaches the other nodes with its problem.
    """
    cause = problem.cause
    component = snapshot.components.get(cause.component)
    last = component.last_failure if component else None
    fails_to_start = cause.reason in REPEATED_REASONS and last is not None and last.cause.reason in START_FAILURES
    if fails_to_start or cause.reason is Reason.CONFIGURATION:
        return replace(problem, history=snapshot.start_histories.get(cause.component))
    return problem


def list_notes(history: StartHistory | None, failed_starts: int) -> Iterator[str]:
    """Return keys of `NOTES`."""
    if history is not None:
        yield "served"
        if history.has_rebooted:
            yield "rebooted"
        yield "changed" if history.changes else "unchanged"
    if failed_starts > RECOMPILE_AFTER:
        yield "recompiled"
    elif failed_starts == RECOMPILE_AFTER:
        yield "recompiles"
    elif failed_starts and history is not None and history.compile_dir:
        yield "remained"
