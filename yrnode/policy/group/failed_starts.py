"""Count the failed starts of a group. After the second, it tries once with empty directories for compiled files.

The count is a part of the record's cause. So all nodes and later daemons agree on it, and a restart for any other
cause resets it. A group that reaches `restarts.limit` first fails without this try.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import START_FAILURES, Cause
from yrnode.model.facts import Facts, GroupView
from yrnode.model.group import GroupKind, GroupRecord
from yrnode.model.known_errors import KNOWN_ERRORS
from yrnode.model.layout import SERVICE
from yrnode.model.limits import END
from yrnode.model.message import Message
from yrnode.policy.components.restart import is_host_faulty

RECOMPILE_AFTER = 2


def must_recompile(record: GroupRecord) -> bool:
    return record.cause.failed_starts == RECOMPILE_AFTER


def count_failed_start(group: GroupView, cause: Cause, facts: Facts) -> Cause:
    """Return the cause for the group's next record."""
    if not _may_be_compiled_files(group, cause) or _has_host_fault(group, facts):
        return cause
    cause = replace(cause, failed_starts=min(group.record.cause.failed_starts + 1, END - 1))
    if cause.failed_starts != RECOMPILE_AFTER:
        return cause
    return replace(
        cause,
        message=Message(
            "{}; trying once with an empty directory for compiled files",
            "{}；将使用空的编译缓存目录重试一次",
            cause.message,
        ),
    )


def _may_be_compiled_files(group: GroupView, cause: Cause) -> bool:
    if group.kind is GroupKind.CACHE or cause.component.startswith(f"{SERVICE}/"):
        return False
    if cause.worked_s > group.record.longest_start_s:
        # The next start gets more time, and continues with what this one has compiled.
        return False
    error = KNOWN_ERRORS.get(cause.error)
    return cause.reason in START_FAILURES and not (error and error.is_hardware)


def _has_host_fault(group: GroupView, facts: Facts) -> bool:
    nodes = filter(None, map(facts.cluster.nodes.get, group.nodes))
    return is_host_faulty(facts) or any(node.health.faults.is_host_faulty for node in nodes)
