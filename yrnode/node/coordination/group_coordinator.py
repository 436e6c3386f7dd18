"""Carry out actions on groups, whose records are saved before members start, and save operators' requests."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_head_node
from yrnode.config.ports import list_node_ports
from yrnode.explain.incidents.culprit import describe_culprits
from yrnode.model.action import AcceptRequest, PublishPhase, SaveRecord, SaveRollout, Write
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import RECORD_EVENTS, EventType
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupRecord, GroupState, Phase
from yrnode.model.message import Message
from yrnode.model.revision import RolloutState, name_revision
from yrnode.node.coordination.cluster_sync import ClusterSync
from yrnode.node.coordination.node_registrar import NodeRegistrar
from yrnode.node.operator import operator_requests
from yrnode.node.persisted_state import PersistedState, describe_save_error
from yrnode.node.state import NodeState
from yrnode.node.warning_events import WarningEvents
from yrnode.policy.ranks.engine_recovery import describe_step
from yrnode.process.cleanup.ports import find_free_port
from yrnode.telemetry.events import EventLog
from yrnode.util import threads

SAVE_RETRY_S = 5.0
CONFIRM_TIMEOUT_S = 3.0
"""How long the answer to an operator waits for the request to be saved."""


def choose_rpc_port(cluster: Cluster, node: str, name: str) -> int | None:
    """Choose the data-parallel port of a group's next generation, on the node of its first rank. None on other nodes,
    and if the cluster file names the port. OSError if no port is free."""
    group = cluster.groups.get(name)
    if group is None or group.rpc_port is not None or get_head_node(group) != node:
        return None
    return find_unused_port(cluster, node)


def find_unused_port(cluster: Cluster, node: str) -> int:
    """Return a port that is free and not in the cluster file. OSError if there is none."""
    reserved = {port for usage in list_node_ports(cluster, node) for port in range(usage.first, usage.last + 1)}
    return find_free_port(cluster.nodes[node].address, reserved)


@dataclass
class GroupCoordinator:
    """Carries out all actions except those on components, and repeats the saves that have failed."""

    node_state: NodeState
    persisted_state: PersistedState
    events: EventLog
    warnings: WarningEvents
    cluster_sync: ClusterSync
    registrar: NodeRegistrar
    choose_port: Callable[[str], int | None] = lambda _: None
    """Returns the data-parallel port of a group, if this node chooses it."""
    _saves: dict[tuple[str, str], Future[None]] = field(default_factory=dict, init=False)
    """The latest of each file, by the name and the message of its problem."""
    _failed: dict[tuple[str, str], tuple[float, Callable[[], object]]] = field(default_factory=dict, init=False)
    """When each has failed, and how it is repeated."""

    def perform_action(self, action: SaveRecord | SaveRollout | AcceptRequest | Write, now: float) -> bool:
        """Return whether the action is complete. Others are writes to etcd, or will be decided again because a file
        is not written yet."""
        match action:
            case SaveRecord(name, record):
                self._accept_record(name, record, now)
            case SaveRollout(target, rollout):
                self._report_revision(target, self.node_state.revisions.rollouts[target], rollout)
                self.node_state.set_rollout(target, rollout)
            case AcceptRequest(target, cause, request):
                self.node_state.accept_request(target, request)
                self.save_requests()
                self.events.emit(target, EventType.REQUEST_ACCEPTED, cause)
            case PublishPhase(name, report) if report.phase is Phase.CLEAN:
                if self._save_clean_generation(name, report.generation):
                    with_port = replace(report, rpc_port=self.choose_port(name))
                    self.cluster_sync.start_write(PublishPhase(name, with_port))
                return False
            case _:
                self.cluster_sync.start_write(action)
                return False
        return True

    def _accept_record(self, name: str, record: GroupRecord, now: float) -> None:
        """Follow a record that was read from etcd, and begin to save it. Members may stop before it is saved."""
        group = self.node_state.groups[name]
        self.node_state.accept_record(name, record, now)
        self._save_group(self.node_state.groups[name])
        is_same_state = record.has_same_state(group.record)
        if record.recovery.step > (group.record.recovery.step if is_same_state else 0):
            event = EventType.GROUP_RECOVERING if record.recovery.is_active else EventType.GROUP_RECOVERED
            self.events.emit(group.name, event, describe_step(record.recovery), generation=record.generation)
        elif not is_same_state:
            cause = record.cause
            incident = record.incident
            if record.state is GroupState.RUNNING and incident is not None and incident.is_final:
                with self.node_state.catch(f"incident of {group.name}"):
                    cause = Cause(
                        Reason.GROUP,
                        Message("incident {}: {}", "故障 {}：{}", incident.name, describe_culprits(incident)),
                    )
            self.events.emit(group.name, RECORD_EVENTS[record.state], cause, generation=record.generation)
            self._report_revision(group.name, group.record.rollout, record.rollout)

    def _report_revision(self, target: str, old: RolloutState, new: RolloutState) -> None:
        if old.revision not in ("", new.revision):
            event = EventType.REVISION_RETURNED if new.returned_from else EventType.REVISION_CHANGED
            reason = Reason.CONFIGURATION if new.returned_from else Reason.OPERATOR
            message = Message("{} replaces {}", "{} 取代{}", name_revision(new.revision), name_revision(old.revision))
            self.events.emit(target, event, Cause(reason, message, new.return_reason))

    def _save_clean_generation(self, name: str, generation: int) -> bool:
        """Save that this node is clean for a generation, before it publishes that."""
        group = self.node_state.groups[name]
        if group.clean_generation != generation and not self._save_group(replace(group, clean_generation=generation)):
            return False
        self.node_state.record_clean_generation(name, generation)
        return True

    def record_start(self, name: str) -> bool:
        """Save that this generation starts here, before its first process runs. Return whether it is saved."""
        group = self.node_state.groups[name]
        generation = group.record.generation
        started = replace(group, started_generation=generation, stopped_on_purpose=False)
        return group.started_generation == generation or self._save_group(started)

    def record_stop(self, name: str) -> None:
        """Save an operator's stop. The next record may wait for etcd, and a new daemon must not see a failure."""
        if self.node_state.groups[name].stopped_on_purpose:
            self._save_group(self.node_state.groups[name])

    def record_clean_shutdown(self) -> None:
        """Save that the groups were stopped on purpose, which is no failure when the daemon starts again."""
        for group in self.node_state.groups.values():
            if group.record.state is GroupState.RUNNING:
                self._save_group(replace(group, stopped_on_purpose=True))

    def _save_group(self, group: GroupView) -> bool:
        """Return whether exactly this is saved. If not, begin to save it: a reconcile follows when it is."""
        save = self.persisted_state.save_group(group)

        def repeat() -> None:
            if group.name in self.node_state.groups:
                self._save_group(self.node_state.groups[group.name])

        self.follow_save(
            group.name,
            save,
            Message("cannot save the group's record: {}; retrying", "无法保存组记录：{}；正在重试"),
            repeat,
        )
        return save.done() and save.exception() is None

    def save_requests(self) -> Future[None]:
        """Begin to save the operators' requests, and publish which ones this node has accepted."""
        self.registrar.publish()
        stopped = operator_requests.list_stop_requests(self.node_state)
        save = self.persisted_state.save_requests(stopped, self.node_state.operator_requests)
        problem = Message(
            "cannot save operators' requests: {}; they apply, but are lost if yrnode restarts",
            "无法保存运维请求：{}；请求已生效，但 yrnode 重启后会丢失",
        )
        self.follow_save("yrnode", save, problem, self.save_requests)
        return save

    async def confirm_requests_saved(self) -> str:
        """Save the operators' requests. Return the error, if any: they apply anyway, and are saved later."""
        save = self.save_requests()
        if await threads.wait_until_done(save, CONFIRM_TIMEOUT_S):
            return describe_save_error(save)
        return Message("state_dir did not respond within {:g} s", "state_dir 未在 {:g} 秒内响应", CONFIRM_TIMEOUT_S)

    def follow_save(self, name: str, save: Future[None], problem: str, repeat: Callable[[], object]) -> None:
        """Report the result when the save has ended, and call `repeat` some time after a failure.

        `problem`: the message, with a placeholder for the error.
        """
        key = name, problem

        def report() -> None:
            error = describe_save_error(save)
            self.warnings.report_problem(name, Cause(Reason.DISK_FULL, problem.format(error)) if error else None)
            if error:
                self._failed[key] = time.monotonic(), repeat
            else:
                self.node_state.wake.set()

        if self._saves.get(key) is not save:
            self._saves[key] = save
            self._failed.pop(key, None)
            threads.call_when_done(save, report)

    def retry_save(self, now: float) -> None:
        """Save again what could not be saved. `now`: monotonic seconds."""
        for key, (failed_at, repeat) in list(self._failed.items()):
            if now - failed_at >= SAVE_RETRY_S:
                del self._failed[key]
                repeat()
