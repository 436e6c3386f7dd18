"""Decide which resources are nearly used up, and describe each with its figure, its limit and the cure."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import RUNNING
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


_LESS_MEMORY = "lower datasystem.shared_memory"
RULES = {
    Resource.OPEN_FILES: ResourceRule(
        "open files", 0.8, "raise LimitNOFILE or the container's --ulimit nofile; prlimit --nofile works at once"
    ),
    Resource.MEMORY_MAPS: ResourceRule("memory maps", 0.8, "raise vm.max_map_count with sysctl"),
    Resource.ADDRESS_SPACE: ResourceRule("address space", 0.9, "raise LimitAS or ulimit -v", True),
    Resource.USER_TASKS: ResourceRule("threads", 0.8, "raise LimitNPROC or the container's --ulimit nproc"),
    Resource.GROUP_TASKS: ResourceRule("threads", 0.8, "raise TasksMax or the container's --pids-limit"),
    Resource.HOST_TASKS: ResourceRule("threads", 0.8, "raise kernel.pid_max and kernel.threads-max with sysctl"),
    Resource.HOST_FILES: ResourceRule("open files", 0.8, "raise fs.file-max with sysctl"),
    Resource.GROUP_MEMORY: ResourceRule("memory", 0.9, f"raise its memory limit, or {_LESS_MEMORY}", True),
    Resource.HOST_MEMORY: ResourceRule("memory", 0.95, f"stop other programs, or {_LESS_MEMORY}", True),
    Resource.SHARED_MEMORY: ResourceRule(
        "space", 0.9, "remove files from it, or raise its size with mount -o remount or --shm-size", True
    ),
    Resource.DISK_SPACE: ResourceRule(
        "disk space", 0.9, "remove files, such as core dumps", True, max_limit=500 * 1024 * MB
    ),
    Resource.DISK_INODES: ResourceRule("inodes", 0.9, "remove directories with many small files"),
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
        return f"{use.holder} uses {use.used // MB} of {use.limit // MB} MiB of its {rule.noun}"
    return f"{use.holder} uses {use.used} of {use.limit} {rule.noun}"


def explain_low_resource(use: ResourceUse) -> Cause:
    rule = RULES[use.resource]
    detail = "; ".join(filter(None, (describe_use(use), use.note, rule.cure)))
    place = " in /dev/shm" if use.resource is Resource.SHARED_MEMORY else ""
    return Cause(Reason.RESOURCE_LOW, f"is running out of {rule.noun}{place}", detail, use.component)
