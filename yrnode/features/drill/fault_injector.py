"""Inject faults into running components, to test how they are detected and healed: `yrnode drill`.

Only processes that certainly belong to the component are affected. Injected failures do not count towards any limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.event import EventType
from yrnode.model.identity import Requester
from yrnode.model.layout import CACHE_GROUP
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.message import Message
from yrnode.node import background
from yrnode.node.operator import operator_requests
from yrnode.node.state import NodeState
from yrnode.policy.components.component import should_run
from yrnode.policy.operator.impact import Impact, compute_impact, is_stopped_by_drill, reject_lasting_outage
from yrnode.policy.operator.verbs import DRILL, ResolvedRequest, get_component, resolve_request
from yrnode.process.instance import Instance
from yrnode.process.paths import rename_aside
from yrnode.process.process_table import ProcessInfo
from yrnode.process.termination import signal_processes
from yrnode.telemetry.events import EventLog

if TYPE_CHECKING:
    from yrnode.interface.control import DrillImpactJson

ETCD_DOWN_S = 8.0
ENGINE_PROCESS = "VLLM::EngineC"
"""The kernel truncates the names of processes to 15 characters."""
DAEMON_KILL = "daemon-kill"
YRNODE = "yrnode"
_STOP_TIMEOUT_S = 60.0
_SIGNALS = {
    "kill": signal.SIGKILL,
    "freeze": signal.SIGSTOP,
    "hang": signal.SIGSTOP,
    # The fake vLLM uses CPU without progress after this signal. A real engine would exit.
    "spin": signal.SIGUSR2,
}


class FaultInjector:
    """Carries out drills on this node's components.

    `get_instance`: the present instance of a component, None once it is being stopped.
    """

    def __init__(
        self, node_state: NodeState, events: EventLog, get_instance: Callable[[str], Instance | None]
    ) -> None:
        self._node_state = node_state
        self._events = events
        self._get_instance = get_instance
        self._etcd_restart: asyncio.Task[None] | None = None

    async def inject_fault(
        self, drill: str, target: str, requester: Requester, reason: str, dry_run: bool
    ) -> DrillImpactJson:
        """Carry out one of `DRILLS`, or only describe it. The target of `daemon-kill` is `yrnode`."""
        self._validate(drill, target)
        processes = await self._find_processes(drill, target) if drill in _SIGNALS else []
        answer = describe_drill_impact(self._node_state, drill, target, not dry_run)
        if dry_run:
            return answer
        cause, origin = operator_requests.create_causes(
            self._node_state, Message("drill {}", "故障演练 {}", drill), requester, reason
        )
        # Without `await` until the event is emitted, so that it comes before the events of the failure.
        if processes:
            if not signal_processes(processes, _SIGNALS[drill]):
                raise RequestRejected(f"drill {drill}: all processes of {target} have just exited; retry")
            self._node_state.mark_fault_injected(target)
        elif drill != DAEMON_KILL:
            self._stop_etcd(target, cause, drill == "etcd-empty")
        component = self._node_state.components.get(target)
        instance, generation = (component.instance, component.generation) if component is not None else ("", 0)
        cause = Cause(Reason.OPERATOR, Message("{} requested {}", "{}，{}", drill, origin.message))
        event = self._events.emit(target, EventType.DRILL, cause, instance=instance, generation=generation)
        self._node_state.wake.set()
        return {**answer, "seq": event.seq}

    def cancel(self) -> None:
        """Do not start etcd again."""
        if self._etcd_restart is not None:
            self._etcd_restart.cancel()

    def _validate(self, drill: str, target: str) -> None:
        if self._node_state.shutting_down:
            raise RequestRejected(f"drill {drill}: yrnode is shutting down; retry after it has restarted")
        if drill == DAEMON_KILL:
            if target != YRNODE:
                raise UsageError(f"drill {drill} is for {YRNODE} itself, not for {target}")
            return
        component = get_component(target, self._node_state)
        if drill.startswith("etcd-") and component.tier is not Tier.ETCD:
            raise UsageError(f"drill {drill} is for etcd, not for {target}")
        if drill in ("hang", "spin") and component.tier is not Tier.ENGINE:
            raise UsageError(f"drill {drill} is for a rank, not for {target}")
        if drill in ("freeze", "hang", "spin") and self._node_state.settings.only_exits:
            raise RequestRejected(f"drill {drill}: {target} would not restart, because restarts.only_exits is on")
        if component.state is not ComponentState.READY:
            raise RequestRejected(f"{target} is {component.state.value}; a drill needs it ready")
        runs = should_run(component, self._node_state.create_snapshot(0.0))
        if not runs or component.restart_request is not None:
            raise RequestRejected(f"{target} is about to stop; a drill needs it ready")

    async def _find_processes(self, drill: str, target: str) -> list[ProcessInfo]:
        """Return the processes of the target that the drill affects.

        UsageError if there are none, or if it does not fit.
        """
        instance = self._get_instance(target)
        processes = await asyncio.to_thread(instance.list_processes) if instance is not None else []
        # The component may have been stopped or replaced while its processes were read.
        self._validate(drill, target)
        if instance is None or self._get_instance(target) is not instance:
            raise RequestRejected(f"{target} is restarting; a drill needs it ready")
        if drill == "kill":
            processes = [process for process in processes if process.pid == instance.pid]
        elif drill != "freeze":
            processes = [process for process in processes if process.comm.startswith(ENGINE_PROCESS)]
        if drill == "spin" and not all(map(_is_fake_vllm, processes)):
            raise UsageError("drill spin is only for the fake vLLM")
        if not processes:
            raise UsageError(f"drill {drill}: {target} has no such process")
        return processes

    def _stop_etcd(self, name: str, cause: Cause, remove_data: bool) -> None:
        self._node_state.drill_request = cause
        operator_requests.apply_request(self._node_state, "stop", name, cause)
        self._etcd_restart = background.start_once("drill", self._restart_etcd(name, cause, remove_data))

    async def _restart_etcd(self, name: str, cause: Cause, remove_data: bool) -> None:
        """Start etcd again after some seconds, or without its data, unless an operator makes another request."""
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        while self._keeps_stopped(name) and not self._has_stopped(name) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        if self._keeps_stopped(name) and self._has_stopped(name):
            if remove_data:
                await self._rename_data(name)
            else:
                await asyncio.sleep(ETCD_DOWN_S)
        if self._keeps_stopped(name):
            operator_requests.apply_request(self._node_state, "start", name, cause)
            self._node_state.wake.set()

    def _keeps_stopped(self, name: str) -> bool:
        return is_stopped_by_drill(self._node_state.components[name], self._node_state)

    def _has_stopped(self, name: str) -> bool:
        return self._node_state.components[name].state is ComponentState.STOPPED

    async def _rename_data(self, name: str) -> None:
        data_dir = self._node_state.components[name].spec.data_dir
        if data_dir is None or not await asyncio.to_thread(data_dir.exists):
            return
        try:
            message = f"by drill etcd-empty, as {await asyncio.to_thread(rename_aside, data_dir, 'drill')}"
            self._events.emit(name, EventType.ETCD_DATA_SET_ASIDE, Cause(Reason.OPERATOR, message))
        except OSError as e:
            message = Message(
                "drill etcd-empty cannot rename {}: {}; {} starts with its data",
                "故障演练 etcd-empty 无法重命名 {}：{}；{} 将使用原有数据启动",
                data_dir,
                e.strerror,
                name,
            )
            self._events.emit(name, EventType.STATE_FILE_PROBLEM, Cause(Reason.LEFTOVERS, message))


def _is_fake_vllm(process: ProcessInfo) -> bool:
    arguments = b""
    for pid in (process.pid, process.ppid):
        with contextlib.suppress(OSError):
            arguments += Path(f"/proc/{pid}/cmdline").read_bytes()
    return b"yrnode.fake_vllm" in arguments


def describe_drill_impact(node_state: NodeState, drill: str, target: str, accepted: bool) -> DrillImpactJson:
    snapshot = node_state.create_snapshot(0.0)
    component = node_state.components.get(target)
    # With other members, etcd stays available and keeps its data.
    loses_data = drill == "etcd-empty" and component is not None and component.spec.replicas == 1
    if component is None:
        found = Impact((), ())
        detected_by = [target]
    elif loses_data:
        found = _compute_data_loss_impact(node_state, target)
        detected_by = [CACHE_GROUP if CACHE_GROUP in node_state.groups else target]
    else:
        found = compute_impact(resolve_request("restart", target, snapshot))
        detected_by = [name for name in (target, component.spec.group) if name]
    reject_lasting_outage(Message("drill {}", "故障演练 {}", drill), found, snapshot)
    answer = operator_requests.describe_impact(ResolvedRequest(DRILL, target, snapshot), found, accepted)
    nodes = answer["nodes"] or [node_state.node_name]
    return {**answer, "nodes": nodes, "drill": drill, "detected_by": detected_by}


def _compute_data_loss_impact(node_state: NodeState, etcd: str) -> Impact:
    """Return what restarts if etcd loses its data: etcd, all workers, and the ranks that restart with them."""
    layouts = node_state.group_layouts
    snapshot = node_state.create_snapshot(0.0)
    if CACHE_GROUP not in node_state.groups:
        return Impact((), (etcd,), (CACHE_GROUP,) if CACHE_GROUP in layouts else ())
    cache = compute_impact(resolve_request("restart", CACHE_GROUP, snapshot))
    running = [name for name in cache.components if should_run(snapshot.components[name], snapshot)]
    coupled = list(cache.coupled_groups)
    if any(node_state.components[name].spec.restarts_groups for name in node_state.groups[CACHE_GROUP].members):
        # The groups on other nodes restart with their workers too.
        elsewhere = [name for name, layout in layouts.items() if layout.rank_count and name not in node_state.groups]
        coupled = list(dict.fromkeys([*coupled, *elsewhere]))
    return Impact(cache.groups, (*running, etcd), tuple(coupled))
