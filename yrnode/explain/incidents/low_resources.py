"""Decide which resources are nearly used up, and describe each with its figure, its limit and the cure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.lifecycle import RUNNING
from yrnode.model.resources import Resource, ResourceUse
from yrnode.model.snapshot import Snapshot
from yrnode.model.units import MB

HYSTERESIS = 0.05
"""A warning ends when the use is this much below its threshold."""


@dataclass(frozen=True)
class ResourceRule:
    """`threshold`: the share of the limit from which it is reported."""

    noun: str
    threshold: float
    cure: str
    is_size: bool = False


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
    Resource.HOST_MEMORY: ResourceRule("memory", 0.95, f"end other programs, or {_LESS_MEMORY}", True),
    Resource.SHARED_MEMORY: ResourceRule(
        "space", 0.9, "remove files from it, or raise its size with mount -o remount or --shm-size", True
    ),
}


def mark_low(uses: Iterable[ResourceUse], previous: Iterable[ResourceUse], now: float) -> tuple[ResourceUse, ...]:
    """Return the new readings with the time since which each has been nearly used up."""
    known = {use.key: use.low_since for use in previous}
    marked = []
    for use in uses:
        since = known.get(use.key)
        threshold = RULES[use.resource].threshold
        is_low = use.ratio >= (threshold if since is None else threshold - HYSTERESIS)
        marked.append(replace(use, low_since=(now if since is None else since) if is_low else None))
    return tuple(marked)


def list_present_uses(snapshot: Snapshot) -> list[ResourceUse]:
    """Without those of instances that have ended since the last reading."""
    if not snapshot.resources:
        return []
    running = {view.instance for view in snapshot.components.values() if view.state in RUNNING}
    return [use for use in snapshot.resources if not use.component or use.instance in running]


def describe_use(use: ResourceUse) -> str:
    """Example: "pid 71 (VLLM::APIServer) uses 900 of 1024 open files"."""
    rule = RULES[use.resource]
    if rule.is_size:
        return f"{use.holder} uses {use.used // MB} of {use.limit // MB} MiB of its {rule.noun}"
    return f"{use.holder} uses {use.used} of {use.limit} {rule.noun}"


def explain_low_resource(use: ResourceUse) -> Cause:
    rule = RULES[use.resource]
    detail = "; ".join(filter(None, (describe_use(use), use.note, rule.cure)))
    place = " in /dev/shm" if use.resource is Resource.SHARED_MEMORY else ""
    return Cause(Reason.RESOURCE_LOW, f"is running out of {rule.noun}{place}", detail, use.component)
