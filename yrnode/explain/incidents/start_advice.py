# ruff: noqa: RUF001
"""What the history of a host adds to the advice on a failed start."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.model.cause import START_FAILURES, Cause, Reason
from yrnode.model.group import GroupRecord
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
    "recompiled": ("the try with an empty directory for compiled files has failed", "改用空编译目录的尝试也已失败。"),
}
"""In English and Chinese. They follow the text of the advice."""
NO_LONGER_ACCEPTED = (
    "restore the vLLM of {node} and restart {target}, or roll out a revision that suits the present one",
    "需要处理：请恢复 {node} 上原来的 vLLM 并重启 {target}，或上线适配当前 vLLM 的修订版本。",
)
"""The advice for a rejected command line with which the group has served."""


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
