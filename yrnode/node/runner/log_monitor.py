"""Rotate the logs of the components, and report those whose size is not limited."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Iterable
from pathlib import Path

from yrnode.model.check_result import CheckResult, fail, ok
from yrnode.model.message import Message, join_messages
from yrnode.model.spec import ComponentSpec
from yrnode.model.units import MB
from yrnode.node.node_checks import record_node_check
from yrnode.node.runner.component_runner import Runners
from yrnode.node.state import NodeState
from yrnode.process import log_rotation
from yrnode.process.directories import prepare_access_log, renew_key_access
from yrnode.process.instance import Instance
from yrnode.process.user_rights import use_rights_of
from yrnode.programs.base.checks import disk
from yrnode.programs.specs import list_client_logs, list_own_log_dirs
from yrnode.telemetry.events import EventLog
from yrnode.util.failure_counts import DROPS

log = logging.getLogger("yrnode.node")

MAX_OWN_LOG_BYTES = 2 * 1024**3
"""More than the worker's own logs use with the limits that yrnode sets."""


async def limit_logs(node_state: NodeState, runners: Runners, events: EventLog, growth: disk.DiskGrowth) -> None:
    """Rotate the logs, and record the result as a check of the node."""
    components = [(runner.view.spec, runner.instance) for runner in runners.values()]
    record_node_check(node_state, events, "logs", await asyncio.to_thread(_check_logs, components, growth))


def _check_logs(components: list[tuple[ComponentSpec, Instance | None]], growth: disk.DiskGrowth) -> CheckResult:
    """Rotate the logs and measure the growth of all files. Runs in a thread."""
    problems = [problem for component in components for problem in _maintain_logs(*component)]
    files = {spec.name: _list_files(spec) for spec, _ in components}
    growth.add_sample(time.monotonic(), files)
    return (
        fail(join_messages("; ", problems)) if problems else ok(Message("within their size limits", "未超出大小限制"))
    )


def _maintain_logs(spec: ComponentSpec, instance: Instance | None) -> Iterable[str]:
    """Rotate the logs of a component, and return what prevents that their size is limited."""
    with use_rights_of(spec.account):
        problems = [_rotate_log(path) for path in list_client_logs(spec)]
    problems.append(_rotate_log(spec.log_file))
    prepare_access_log(spec)
    with contextlib.suppress(OSError):
        # The next start reports what is wrong with the key.
        renew_key_access(spec)
    if instance is not None and instance.pid and instance.record.log_file:
        size = log_rotation.check_removed_output(instance.pid, instance.record.log_file)
        if size is not None:
            problem = Message(
                "was removed while it is written: {:.1f} MB of output cannot be read",
                "在写入期间被删除：{:.1f} MB 输出已无法读取",
                size / MB,
            )
            problems.append(
                Message(
                    "{0} of {1} {2}; restart {3}",
                    "{1} 的 {0} {2}；请重启 {3}",
                    spec.log_file,
                    spec.name,
                    problem,
                    spec.name,
                )
            )
    size = disk.get_disk_usage(list_own_log_dirs(spec))
    if size > MAX_OWN_LOG_BYTES:
        problems.append(
            Message(
                "the logs that {} rotates itself have {:.0f} MB; check its settings",
                "{} 自行轮转的日志已达 {:.0f} MB；请检查其设置",
                spec.name,
                size / MB,
            )
        )
    return filter(None, problems)


def _rotate_log(path: Path) -> str:
    """Return why the log cannot be rotated, or an empty string."""
    try:
        rotation = log_rotation.rotate_log(path)
    except OSError as e:
        return Message("{} cannot be rotated: {}", "{} 无法轮转：{}", path, e.strerror)
    if rotation and rotation.lost_bytes:
        limit = 2 * log_rotation.MAX_BYTES // MB
        flood = f"the log grew by more than {limit} MB between two rotations; look there for a message that repeats"
        cause = "there was no space to rotate it" if rotation.is_disk_full else flood
        log.warning("%s: %d MB of older output removed: %s", path, rotation.lost_bytes // MB, cause)
        DROPS.add(f"bytes of {path}", cause, rotation.lost_bytes)
    return ""


def _list_files(spec: ComponentSpec) -> list[Path]:
    data_dirs = {spec.working_dir, spec.data_dir or spec.working_dir}
    return [spec.log_file, *log_rotation.list_rotated_files(spec.log_file), *list_client_logs(spec), *data_dirs]
