"""Continue where an earlier daemon has ended: adopt the components that run, and load what was saved.

A running component keeps its generation and its revision. If a component has exited meanwhile,
that is treated like any other exit.
"""

from __future__ import annotations

import logging
import time
from dataclasses import replace

from yrnode.explain.incidents import fault_reports
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.facts import ComponentView, GroupView
from yrnode.model.group import GroupKind, GroupRecord, GroupState
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message
from yrnode.model.revision import RolloutState
from yrnode.model.text import join_names
from yrnode.node.persisted_state import PersistedState
from yrnode.node.runner.component_runner import ComponentRunner, Runners
from yrnode.node.runner.successor import end_abandoned_successor
from yrnode.node.state import NodeState
from yrnode.policy.components import start_limit
from yrnode.process import adoption, instance_record, json_file, process_table
from yrnode.process.instance import Instance
from yrnode.telemetry.events import EventLog

log = logging.getLogger("yrnode.node")


def restore_node(node_state: NodeState, persisted_state: PersistedState, runners: Runners, events: EventLog) -> None:
    """Adopt the running components and load the saved state, once, before the first reconcile."""
    node_state.escalation = persisted_state.load_escalation()
    node_state.known_backends = persisted_state.load_backends()
    for name, runner in runners.items():
        problems = _adopt_component(node_state, runner)
        view = node_state.components[name]
        for problem in problems:
            cause = Cause(Reason.LEFTOVERS, problem)
            events.emit(name, EventType.STATE_FILE_PROBLEM, cause, instance=view.instance)
        if runner.instance and not runner.instance.had_exited and view.cause is not None:
            events.emit(name, EventType.ADOPTED, view.cause, instance=view.instance, generation=view.generation)
    _detect_killed_node(node_state, runners, events)
    for group in node_state.groups.values():
        saved = _restore_group(group, persisted_state, node_state)
        with node_state.catch(f"fault reports of {group.name}"):
            saved = fault_reports.add_missing_members(saved, node_state.create_snapshot(time.monotonic()))
        node_state.restore_group(saved)
    former = persisted_state.load_former_groups(node_state.groups)
    node_state.revisions = replace(node_state.revisions, former_groups=former)
    _set_start_deadlines(node_state)
    stopped, requests = persisted_state.load_requests()
    # This node may no longer have a component.
    for name in stopped.keys() & node_state.components.keys():
        node_state.request_stop(name, stopped[name])
    for target, request in requests.items():
        node_state.accept_request(target, request)
    for problem in persisted_state.unreadable_files:
        events.emit("yrnode", EventType.STATE_FILE_PROBLEM, Cause(Reason.LEFTOVERS, problem))


def _set_start_deadlines(node_state: NodeState) -> None:
    """Give each adopted start its whole time again, which depends on the record of its group.

    It counts as progressing, because the ranks of other nodes may be past their own limit and wait for its load.
    """
    now = time.monotonic()
    for view in node_state.components.values():
        if view.state is ComponentState.STARTING:
            deadline = now + start_limit.get_limit(view, node_state.groups)
            progress = None if view.exit_unobserved else start_limit.add_progress(view, now)
            node_state.adopt_component(replace(view, deadline=deadline, last_progress=progress))


def _detect_killed_node(node_state: NodeState, runners: Runners, events: EventLog) -> None:
    """Record one fault if all components ended together with the previous daemon. None of them caused it."""
    instances = {name: runner.instance for name, runner in runners.items() if runner.instance is not None}
    # The ranks of a group are not independent: when one exits, the others follow.
    independent = {instance.spec.group or name for name, instance in instances.items()}
    if len(independent) < 2 or not all(instance.had_exited for instance in instances.values()):
        return
    message = Message(
        "{} restart; the usual cause is a lack of memory: see journalctl -g oom",
        "{} 将重启；常见原因是内存不足，请查看 journalctl -g oom",
        join_names(instances),
    )
    events.emit("yrnode", EventType.NODE_KILLED, Cause(Reason.HOST_KILLED, message))
    cause = Cause(
        Reason.HOST_KILLED, Message("lost all its processes at once", "的所有进程同时消失"), node=node_state.node_name
    )
    for name in instances:
        node_state.record_exit(name, cause, time.monotonic())


def _adopt_component(node_state: NodeState, runner: ComponentRunner) -> list[str]:
    """Continue with the instance that an earlier yrnode has left running, if any. Return problems on the way."""
    path = instance_record.get_record_path(runner.owner.run_dir, runner.name)
    problems = list[str]()
    try:
        end_abandoned_successor(runner.view.spec, runner.owner)
        try:
            record = instance_record.load_record(path)
        except json_file.UnreadableFile as e:
            renamed = json_file.rename_unreadable(path)
            record = None
            result = (
                Message("renamed to {}", "已重命名为 {}", renamed.name)
                if renamed
                else Message("remove it", "请将其删除")
            )
            problems.append(Message("instance record unreadable: {}; {}", "无法读取实例记录：{}；{}", e, result))
        # Without a record, it is rebuilt from marked processes.
        record = record or adoption.find_marked_record(runner.view.spec, runner.owner)
        instance = runner.adopt_instance(record) if record is not None else None
        if instance is not None:
            node_state.adopt_component(_create_view(runner.view, instance, time.monotonic()))
            runner.continue_adoption()
    except Exception as e:
        # The other components are still adopted. The clean-up before the next start ends this one's processes.
        log.exception("%s: cannot be adopted", runner.name)
        problems.append(
            Message("cannot adopt its instance, which is restarted: {!r}", "无法接管其实例，将重启：{!r}", e)
        )
    return problems


def _create_view(view: ComponentView, instance: Instance, now: float) -> ComponentView:
    """Return the state of a component whose running instance was adopted."""
    record = instance.record
    is_ready = instance.record.ready_at is not None and not instance.had_exited
    started_at = min(now, process_table.ticks_to_monotonic(record.started_ticks))
    return replace(
        view,
        state=ComponentState.READY if is_ready else ComponentState.STARTING,
        since=started_at if record.ready_at is None else record.ready_at,
        cause=Cause(
            Reason.START,
            Message("instance {} was started by a previous yrnode", "实例 {} 由此前的 yrnode 启动", record.instance),
        ),
        instance=record.instance,
        generation=record.generation,
        group_generation=record.group_generation,
        pid=None if instance.had_exited else instance.pid,
        started_ticks=record.started_ticks,
        ready_at=record.ready_at,
        exit_unobserved=instance.had_exited,
        checks={check: replace(history, passed=is_ready) for check, history in view.checks.items()},
    )


def _restore_group(group: GroupView, persisted_state: PersistedState, node_state: NodeState) -> GroupView:
    """Return the group as it was saved. Without a saved record, its generation is that of its running members."""
    saved = persisted_state.load_group(group)
    if saved is not None:
        return saved
    components = node_state.components
    rollout = RolloutState(node_state.revisions.installed.get(group.name, ""))
    running = [components[name] for name in group.members if components[name].state is not ComponentState.STOPPED]
    generations = {group.get_started_generation(component) for component in running}
    generation = max(generations, default=0)
    if not generation:
        return group
    cause = Cause(
        Reason.START,
        Message(
            "the group record was lost, but members of the group are running", "组记录已丢失，但该组的成员仍在运行"
        ),
    )
    is_incomplete = len(running) < len(group.members) or len(generations) > 1
    if group.kind is GroupKind.SERVING and is_incomplete:
        record = GroupRecord(generation + 1, GroupState.STOPPING, cause, rollout=rollout)
        return replace(group, record=record, started_generation=generation)
    # Which etcd data the workers used is not known. The next start of the group records it.
    record = GroupRecord(generation, GroupState.RUNNING, cause, nodes=group.nodes, rollout=rollout)
    return replace(group, record=record, started_generation=generation, clean_generation=generation)
