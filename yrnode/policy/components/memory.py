"""Decide whether a datasystem worker has enough memory to start, and whether ranks must restart to free some.

The shared memory of a dead worker is freed when the last rank that uses it unmaps it. Ranks do that when they notice
its death, unless they still use blocks that they have read. So the next worker starts beside the old memory if both
fit. Otherwise it waits for a while, and then the ranks that still map the old memory restart.
"""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupKind
from yrnode.model.lifecycle import ComponentState
from yrnode.model.memory import MemoryRequirement, MemoryStatus, RetainedMemory
from yrnode.model.message import Message
from yrnode.model.units import MB
from yrnode.policy.components import component

RELEASE_MARGIN_S = 15.0
"""How long after the timeout of their clients ranks may still map the memory. Measured: up to 5 s."""
RESERVE_SHARE = 0.1
"""The share of all memory that is kept for the processes that are about to start."""
MIN_RESERVE_BYTES = 1024**3


def get_missing_bytes(worker: ComponentView) -> int:
    """Return how much memory is missing for a start: 0 if there is enough, or if nothing is known."""
    return max(0, _get_required_bytes(worker) - max(0, worker.memory.free_bytes)) if worker.memory else 0


def find_shortage(worker: ComponentView) -> Cause | None:
    """Return why the worker cannot start now, with advice. The reason is CONFIGURATION if it never can."""
    missing = get_missing_bytes(worker)
    required = worker.spec.required_memory
    memory = worker.memory
    if not missing or required is None or memory is None:
        return None
    if memory.total_bytes < required.size_bytes:
        advice = (
            Message("reserve more huge pages (vm.nr_hugepages) or lower", "请预留更多大页（vm.nr_hugepages），或调低")
            if required.huge_pages
            else "lower"
        )
        message = Message(
            "needs more memory than this node has; {} datasystem.shared_memory",
            "所需内存超过本节点的容量；{} datasystem.shared_memory",
            advice,
        )
        detail = Message(
            "{} of {} MiB, {}",
            "{} / {} MiB，{}",
            _to_mib(required.size_bytes),
            _to_mib(memory.total_bytes),
            memory.source,
        )
        return Cause(Reason.CONFIGURATION, message, detail, worker.name)
    message = Message("cannot start: not enough free memory", "无法启动：可用内存不足")
    if memory.retained:
        message = Message(
            "cannot start: {} still use memory of its previous instance",
            "无法启动：{} 仍在使用上一个实例的内存",
            _list_holders(memory.retained),
        )
    if _get_size(worker, memory.retained) < missing:
        message += Message(
            "; stop other processes or lower datasystem.shared_memory",
            "；请停止其他进程，或调低 datasystem.shared_memory",
        )
    return Cause(Reason.INSUFFICIENT_MEMORY, message, _describe_memory(worker, memory.retained), worker.name)


def find_restart_cause(worker: ComponentView, group: GroupView, facts: Facts) -> Cause | None:
    """Return why the group must restart, if that is what the worker needs for its start."""
    missing = get_missing_bytes(worker) if worker.state is ComponentState.CLEANING else 0
    if not missing or worker.memory is None or component.find_unready_dependencies(worker, facts):
        return None
    if facts.now < max(worker.memory.insufficient_since, facts.resumed_at) + _get_release_timeout_s(worker):
        return None
    serving = [other for other in facts.groups.values() if other.kind is GroupKind.SERVING]
    ranks = {name for other in serving for name in other.members}
    # Memory that other processes map as well would not be freed.
    retained = [memory for memory in worker.memory.retained if memory.holders <= ranks]
    if _get_size(worker, retained) < missing or not any(m.holders.intersection(group.members) for m in retained):
        return None
    message = Message(
        "cannot start: {} still use memory of its previous instance",
        "无法启动：{} 仍在使用上一个实例的内存",
        _list_holders(retained),
    )
    return Cause(Reason.INSUFFICIENT_MEMORY, message, _describe_memory(worker, retained), worker.name)


def _get_required_bytes(worker: ComponentView) -> int:
    return worker.spec.required_memory.size_bytes if worker.spec.required_memory else 0


def _get_release_timeout_s(worker: ComponentView) -> float:
    required = worker.spec.required_memory
    return (required.client_timeout_s if required else 0) + RELEASE_MARGIN_S


def _get_size(worker: ComponentView, retained: Iterable[RetainedMemory]) -> int:
    """Return the size in bytes. The previous instance had no more than the next one needs."""
    return min(sum(memory.size_bytes for memory in retained), _get_required_bytes(worker))


def _describe_memory(worker: ComponentView, retained: Iterable[RetainedMemory]) -> str:
    free_bytes, source = (worker.memory.free_bytes, worker.memory.source) if worker.memory else (0, "")
    in_use = (
        Message("{} MiB in use, ", "已用 {} MiB，", _to_mib(size)) if (size := _get_size(worker, retained)) else ""
    )
    return Message(
        "{}{} of {} MiB free, {}",
        "{}可用 {} MiB，需要 {} MiB，{}",
        in_use,
        _to_mib(free_bytes),
        _to_mib(_get_required_bytes(worker)),
        source,
    )


def _list_holders(retained: Iterable[RetainedMemory]) -> str:
    return ", ".join(sorted({name for memory in retained for name in memory.holders}))


def _to_mib(size: int) -> int:
    return max(0, size) // MB


def compute_budget(memory: MemoryStatus, worker: MemoryRequirement | None, touched_bytes: int) -> int:
    """Return how many bytes of weights may be resident. Those that already are count as free memory.

    `touched_bytes`: of the worker's shared memory. The kernel reports the rest as free, unless it is in huge pages.
    """
    untouched_bytes = max(0, worker.size_bytes - touched_bytes) if worker and not worker.huge_pages else 0
    reserve_bytes = max(MIN_RESERVE_BYTES, int(RESERVE_SHARE * memory.total_bytes))
    return max(0, memory.free_bytes - untouched_bytes - reserve_bytes)
