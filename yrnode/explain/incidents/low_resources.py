"""Decide which resources are nearly used up, and describe each with its figure, its limit and the cure."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import RUNNING
from yrnode.model.message import Message, join_messages
from yrnode.model.resources import Resource, ResourceUse
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import MB

HYSTERESIS = 0.05
"""A warning ends when the use is this much below its threshold."""


@dataclass(frozen=True)
class ResourceRule:
    """When a resource counts as low, and how to fix that.

    `threshold`: the share of the limit from which it is reported.
    """

    noun: str
    threshold: float
    cure: str
    is_size: bool = False
    max_limit: float = math.inf
    """Caps the limit from which the required headroom is computed, because 10 % of a large disk is still plenty."""


_LESS_MEMORY = Message("lower datasystem.shared_memory", "调低 datasystem.shared_memory")
RULES = {
    Resource.OPEN_FILES: ResourceRule(
        Message("open files", "文件描述符"),
        0.8,
        Message(
            "raise LimitNOFILE or the container's --ulimit nofile; prlimit --nofile works at once",
            "请调高 LimitNOFILE 或容器的 --ulimit nofile；prlimit --nofile 可立即生效",
        ),
    ),
    Resource.MEMORY_MAPS: ResourceRule(
        Message("memory maps", "内存映射区"),
        0.8,
        Message("raise vm.max_map_count with sysctl", "请用 sysctl 调高 vm.max_map_count"),
    ),
    Resource.ADDRESS_SPACE: ResourceRule(
        Message("address space", "地址空间"),
        0.9,
        Message("raise LimitAS or ulimit -v", "请调高 LimitAS 或 ulimit -v"),
        True,
    ),
    Resource.USER_TASKS: ResourceRule(
        "threads",
        0.8,
        Message("raise LimitNPROC or the container's --ulimit nproc", "请调高 LimitNPROC 或容器的 --ulimit nproc"),
    ),
    Resource.GROUP_TASKS: ResourceRule(
        "threads",
        0.8,
        Message("raise TasksMax or the container's --pids-limit", "请调高 TasksMax 或容器的 --pids-limit"),
    ),
    Resource.HOST_TASKS: ResourceRule(
        "threads",
        0.8,
        Message(
            "raise kernel.pid_max and kernel.threads-max with sysctl",
            "请用 sysctl 调高 kernel.pid_max 和 kernel.threads-max",
        ),
    ),
    Resource.HOST_FILES: ResourceRule(
        Message("open files", "文件描述符"),
        0.8,
        Message("raise fs.file-max with sysctl", "请用 sysctl 调高 fs.file-max"),
    ),
    Resource.GROUP_MEMORY: ResourceRule(
        "memory", 0.9, Message("raise its memory limit, or {}", "请调高其内存上限，或{}", _LESS_MEMORY), True
    ),
    Resource.HOST_MEMORY: ResourceRule(
        "memory", 0.95, Message("stop other programs, or {}", "请停止其他程序，或{}", _LESS_MEMORY), True
    ),
    Resource.SHARED_MEMORY: ResourceRule(
        "space",
        0.9,
        Message(
            "remove files from it, or raise its size with mount -o remount or --shm-size",
            "请删除其中的文件，或用 mount -o remount、--shm-size 扩容",
        ),
        True,
    ),
    Resource.DISK_SPACE: ResourceRule(
        Message("disk space", "磁盘空间"),
        0.9,
        Message("remove files, such as core dumps", "请删除 core dump 等文件"),
        True,
        max_limit=500 * 1024 * MB,
    ),
    Resource.DISK_INODES: ResourceRule(
        "inodes", 0.9, Message("remove directories with many small files", "请删除含大量小文件的目录")
    ),
}


def mark_low(uses: Iterable[ResourceUse], previous: Iterable[ResourceUse], now: float) -> tuple[ResourceUse, ...]:
    """Return the new uses with the time since which each has been nearly used up."""
    known = {use.key: use.low_since for use in previous}
    marked = []
    for use in uses:
        since = known.get(use.key)
        rule = RULES[use.resource]
        ratio = use.ratio if use.limit <= rule.max_limit else 1 - (use.limit - use.used) / rule.max_limit
        is_low = ratio >= (rule.threshold if since is None else rule.threshold - HYSTERESIS)
        marked.append(replace(use, low_since=(now if since is None else since) if is_low else None))
    return tuple(marked)


def list_present_uses(snapshot: Snapshot) -> list[ResourceUse]:
    """Return the uses of resources, except those of instances that have ended since the last sample."""
    uses = (*snapshot.resources, *snapshot.disk_uses)
    if not uses:
        return []
    running = {view.instance for view in snapshot.components.values() if view.state in RUNNING}
    return [use for use in uses if not use.component or use.instance in running]


def list_fullest_uses(snapshot: Snapshot) -> list[ResourceUse]:
    """Return one for each component and resource, because the metrics have no label for the file system."""
    alike = group_pairs(((use.component, use.resource), use) for use in list_present_uses(snapshot))
    return [max(uses, key=lambda use: (use.low_since is not None, use.ratio)) for uses in alike.values()]


def describe_use(use: ResourceUse) -> str:
    """Describe the use of a resource, such as "pid 71 (VLLM::APIServer) uses 900 of 1024 open files"."""
    rule = RULES[use.resource]
    if rule.is_size:
        return Message(
            "{0} uses {1} of {2} MiB of its {3}",
            "{0} 的{3}已用 {1} / {2} MiB",
            use.holder,
            use.used // MB,
            use.limit // MB,
            rule.noun,
        )
    return Message("{0} uses {1} of {2} {3}", "{0} 的{3}已用 {1} / {2}", use.holder, use.used, use.limit, rule.noun)


def explain_low_resource(use: ResourceUse) -> Cause:
    rule = RULES[use.resource]
    detail = join_messages("; ", (describe_use(use), use.note, rule.cure))
    is_shared_memory = use.resource is Resource.SHARED_MEMORY
    place = Message(" in /dev/shm", "（/dev/shm）") if is_shared_memory else ""
    # The only note on shared memory lists the files of dead ranks.
    variant = Variant.LEFT_FILES if is_shared_memory and use.note else None
    return Cause(
        Reason.RESOURCE_LOW,
        Message("is running out of {}{}", "{}即将耗尽{}", rule.noun, place),
        detail,
        use.component,
        variant=variant,
    )
