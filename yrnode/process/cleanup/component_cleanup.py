"""End and remove what instances of a component have left. Before a start, check that nothing else is in the way."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from enum import Enum
from functools import partial

from yrnode.model.cause import Cause, Reason, Variant
from yrnode.model.message import Message
from yrnode.model.spec import ComponentSpec
from yrnode.process import instance_token, process_table
from yrnode.process.cleanup import directory_users, orphans, ports, shared_memory, stale_files
from yrnode.process.instance import Instance
from yrnode.process.launch import InstanceOwner
from yrnode.process.process_table import ProcessInfo
from yrnode.process.termination import FindProcesses, end_processes

log = logging.getLogger("yrnode.node")

UNLISTED_GRACE_S = 20.0
"""The time between SIGTERM and SIGKILL for components that are no longer in the cluster file."""
_ADVICE = Message("the start then continues by itself", "之后启动将自动继续")


class LeftoverKind(str, Enum):
    """The kinds of removed leftovers, as labels of a metric."""

    PROCESS = "process"
    FILE = "file"
    MEMORY = "memory"


CountRemoved = Callable[[LeftoverKind, int], None]


async def clean_up_component(
    spec: ComponentSpec, owner: InstanceOwner, components: Collection[str], count_removed: CountRemoved
) -> Cause | None:
    """Remove what certainly belongs to earlier instances and is not in use.

    Returns a cause if something prevents the start that must not be removed. It may disappear by itself, so the
    caller tries again. `components`: those of this node. Others were started from an earlier cluster file, and are
    ended.
    """
    if cause := await _end_earlier_instances(spec, owner, components, count_removed):
        return cause
    if problem := await _find_port_conflict(spec):
        return Cause(Reason.PORT_IN_USE, problem)
    if problem := await _remove_stale_files(spec, count_removed):
        return Cause(Reason.LEFTOVERS, problem)
    # Shared memory does not prevent the start.
    with contextlib.suppress(OSError):
        removed = await asyncio.to_thread(shared_memory.remove_instance_memory, owner.run_dir)
        count_removed(LeftoverKind.MEMORY, len(removed))
    return None


async def end_marked_processes(
    spec: ComponentSpec, owner: InstanceOwner, count_removed: CountRemoved
) -> list[ProcessInfo]:
    """End the processes of all instances of the component, without a record. Returns those that remain."""
    prefix = orphans.build_mark_prefix(owner.name, spec.name)
    find = partial(orphans.find_own_processes, prefix, owner.state_dir, spec.log_file)
    return await _end_processes(find, spec.stop_grace_s, count_removed, is_relay=spec.is_relay)


def remove_instance_leftovers(instance: Instance, owner: InstanceOwner, count_removed: CountRemoved) -> None:
    """Remove the record, shared memory and stale files of an instance whose processes have ended.

    OSError is only logged: the clean-up before the next start tries again.
    """

    def remove_memory() -> None:
        started_ticks = instance.record.started_ticks
        removed = shared_memory.remove_instance_memory(owner.run_dir, instance.shared_memory, started_ticks)
        count_removed(LeftoverKind.MEMORY, len(removed))

    def remove_files() -> None:
        count_removed(LeftoverKind.FILE, stale_files.remove_stale_files(instance.spec.stale_paths))

    for remove in (instance.remove_record, remove_memory, remove_files):
        try:
            remove()
        except OSError as e:
            log.warning("%s: cannot remove a leftover: %s", instance.spec.name, e)


async def _end_earlier_instances(
    spec: ComponentSpec, owner: InstanceOwner, components: Collection[str], count_removed: CountRemoved
) -> Cause | None:
    """Returns why the component cannot start, if there is a reason. The functions below return that as a text."""
    prefix = orphans.build_mark_prefix(owner.name, spec.name)
    state_dir = owner.state_dir
    listed_ticks = process_table.read_ticks()
    marks = await asyncio.to_thread(instance_token.scan_marked_processes, f"{owner.name}/", state_dir)
    running = set(map(orphans.get_marked_component, marks))
    if spec.name not in running and (not components or running <= set(components)):
        # The usual case, for which all processes are read only once: on a large host that takes long.
        return None
    remaining = await end_marked_processes(spec, owner, count_removed)
    if components:
        find_unlisted = partial(orphans.find_unlisted_processes, owner.name, state_dir, components, listed_ticks)
        remaining += await _end_processes(find_unlisted, UNLISTED_GRACE_S, count_removed)
    if remaining:
        message = Message(
            "{} of a previous instance did not exit after SIGKILL; the start waits for it to exit",
            "上一个实例的 {} 在 SIGKILL 后仍未退出；启动正在等待其退出",
            _join(remaining),
        )
        return Cause(Reason.LEFTOVERS, message, variant=Variant.SURVIVOR)
    uncertain = await asyncio.to_thread(orphans.find_uncertain_processes, prefix, state_dir, spec.log_file)
    if uncertain:
        message = Message(
            "{} may belong to a previous instance, which cannot be proven; kill it, {}",
            "{} 可能属于上一个实例，但无法确认；请将其终止，{}",
            _join(uncertain),
            _ADVICE,
        )
        return Cause(Reason.LEFTOVERS, message)
    return None


async def _end_processes(
    find: FindProcesses, grace_s: float, count_removed: CountRemoved, *, is_relay: bool = False
) -> list[ProcessInfo]:
    found = await asyncio.to_thread(find)
    remaining = await end_processes(found, find, grace_s, is_relay=is_relay)
    count_removed(LeftoverKind.PROCESS, len({p.pid for p in found} - {p.pid for p in remaining}))
    return remaining


def _join(processes: list[ProcessInfo]) -> str:
    return ", ".join(map(str, processes))


async def _find_port_conflict(spec: ComponentSpec) -> str:
    for need in spec.required_ports:
        if conflict := await ports.wait_for_port(need.host, need.port):
            advice = Message(
                "the start continues when it is free; {}",
                "端口释放后启动将继续；{}",
                conflict.format_advice(need.purpose),
            )
            return Message(
                "port {}:{} ({}) {}; {}",
                "端口 {}:{}（{}）{}；{}",
                need.host,
                need.port,
                need.purpose,
                conflict,
                advice,
            )
    return ""


async def _remove_stale_files(spec: ComponentSpec, count_removed: CountRemoved) -> str:
    paths = spec.stale_paths
    try:
        # vLLM leaves its socket behind, and does not start while the file exists.
        if spec.api_socket is not None and await asyncio.to_thread(spec.api_socket.is_socket):
            paths += (spec.api_socket,)
        if user := await asyncio.to_thread(directory_users.find_directory_user, *paths):
            return Message("{}; kill it, {}", "{}；请将其终止，{}", user, _ADVICE)
        count_removed(LeftoverKind.FILE, await asyncio.to_thread(stale_files.remove_stale_files, paths))
    except OSError as e:
        return Message(
            "cannot remove {} of a previous instance: {}; remove it, {}",
            "无法删除上一个实例的 {}：{}；请手动删除，{}",
            e.filename,
            e.strerror,
            _ADVICE,
        )
    return ""
