"""Decide whether a serving group has failed, as seen from this node, or must restart with its datasystem worker.

Only components of the present generation count. Another node counts as failed only if its registration has expired,
its ranks' ports refuse connections or have not answered for `network.timeout`, and this node's ranks were ready,
which shows that all ranks were.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Connection, Facts, GroupView, NodeAbsence
from yrnode.model.lifecycle import PAST_STARTUP, RUNNING, ComponentState
from yrnode.model.message import Message
from yrnode.model.terms import name_state
from yrnode.policy.cluster import cluster_sync
from yrnode.policy.components import component, memory, mounts, start_limit
from yrnode.policy.components.phase import BEFORE_READY
from yrnode.policy.ranks.engine_recovery import get_tolerant_ranks

NODE_LOST_AFTER_S = 2.0 * cluster_sync.LEASE_TTL_S
"""How long a node's registration must be missing, if its ports refuse connections."""
START_TIMEOUT_MARGIN_S = 10.0
"""After a member's start timeout its own node has this long to report it. Then the other nodes do."""


def find_failure(group: GroupView, facts: Facts) -> Cause | None:
    """Return why the group must restart, if it must."""
    # While etcd is unavailable, further members may follow the one that has exited first.
    for member in sorted(facts.list_remaining_members(group), key=lambda member: member.exited_at or math.inf):
        is_running = member.state in RUNNING and member.generation == group.record.generation
        cause = component.find_failure(member, facts) if is_running else _find_missing_member(member, group)
        if cause is not None:
            # A shutdown or an operator's request is not the member's doing.
            return replace(cause, component=member.name) if cause.is_problem and not cause.culprit else cause
    return _find_empty_disk(group, facts) or _find_late_node(group, facts) or _find_lost_node(group, facts)


def _find_empty_disk(group: GroupView, facts: Facts) -> Cause | None:
    """Return a cause if the generation began with an earlier machine of this name. No other node may notice that."""
    is_active = any(member.state is not ComponentState.STOPPED for member in facts.list_members(group))
    was_member = group.clean_generation or group.name in facts.revisions.former_groups
    # Without the group's revision, the next record could not say which blocks are left in the cache.
    if was_member or is_active or facts.revisions.is_provisional or facts.node_name not in group.record.nodes:
        return None
    return Cause(
        Reason.NODE_LOST,
        Message("was replaced, or has lost its state_dir", "已被更换，或丢失了 state_dir"),
        node=facts.node_name,
    )


def _find_missing_member(member: ComponentView, group: GroupView) -> Cause | None:
    """Return a cause if this node has started its members for this generation, but this one does not run."""
    if group.started_generation != group.record.generation:
        return None
    if member.state in RUNNING or member.state is ComponentState.CLEANING:
        return None
    cause = member.stop_cause if member.generation == group.record.generation else None
    if member.state is ComponentState.STOPPING and (cause is None or not cause.is_problem):
        return None
    if cause is not None:
        # This may also be an operator's stop that was revoked before the group record could be written.
        return cause
    if group.stopped_on_purpose:
        return Cause(Reason.START, Message("start after a shutdown", "停机后启动"))
    # The host was rebooted, or the process exited while yrnode did not run.
    return Cause(
        Reason.NODE_LOST,
        Message("was not running when yrnode started", "在 yrnode 启动时未运行"),
        Message("generation {}", "第 {} 代", group.record.generation),
    )


def _find_late_node(group: GroupView, facts: Facts) -> Cause | None:
    """Return a cause if a node is present, but neither ready in time nor able to report the timeout itself."""
    if facts.settings.only_exits:
        return None
    timeouts = [member.spec.start_timeout_s for member in facts.list_members(group)]
    if layout := facts.group_layouts.get(group.name):
        # This node may have only a service of the group.
        timeouts.append(layout.start_timeout_s)
    limit_s = start_limit.compute_limit(max(timeouts, default=0.0), group.record.longest_start_s)
    timeout_s = limit_s + START_TIMEOUT_MARGIN_S
    if facts.now < group.record_read_at + timeout_s:
        return None
    # An outage of a mount extends the members' own deadlines.
    members = facts.list_members(group)
    if any(mounts.find_blocking_mount(m, facts) or facts.now < (m.deadline or 0.0) for m in members):
        return None
    # A node may have become ready while it could not publish its phase.
    writable_since = max(facts.etcd_status_since, facts.writes_accepted_since, facts.resumed_at)
    if facts.now < writable_since + START_TIMEOUT_MARGIN_S:
        return None
    is_progressing = facts.now < start_limit.get_progress_end(group, facts) + START_TIMEOUT_MARGIN_S
    for node, report in facts.cluster.phase_reports(group.name).items():
        is_current = report.generation == group.record.generation and node in group.record.nodes
        # A new daemon may adopt ranks as starting that have served for a long time.
        began_at = group.starting_since.get(node, group.record_read_at)
        # A node with working members applies their limit itself, which its scripts of `env_from` may have raised.
        allowed_s = start_limit.MAX_FACTOR * timeout_s if report.is_working or is_progressing else timeout_s
        if is_current and facts.now >= began_at + allowed_s and report.phase in BEFORE_READY:
            message = Message("did not become ready within {:g} s", "未在 {:g} 秒内就绪", allowed_s)
            return Cause(
                Reason.START_TIMEOUT,
                message,
                report.detail or Message("phase {}", "阶段：{}", name_state(report.phase)),
                node=node,
            )
    return None


def _find_lost_node(group: GroupView, facts: Facts) -> Cause | None:
    if any(member.state not in PAST_STARTUP for member in facts.list_remaining_members(group)):
        return None
    for node, absence in facts.absent_nodes.items():
        # A node that was added to the cluster file later does not run this generation.
        is_needed = group.name in absence.unreachable_groups and node in group.record.nodes
        is_needed = is_needed and node not in group.record.recovery.vacated_nodes
        if is_needed and (loss := _describe_loss(absence, facts)):
            effect = (
                ""
                if get_tolerant_ranks(group, facts)
                else Message("; {} cannot run without it", "；{} 缺少它便无法运行", group.name)
            )
            return Cause(Reason.NODE_LOST, loss + effect, node=node)
    return None


def _describe_loss(absence: NodeAbsence, facts: Facts) -> str:
    """Return why the node counts as lost, or an empty string while its ranks may return."""
    if absence.connection is Connection.NO_ANSWER:
        timeout_s = facts.settings.network_timeout_s
        return (
            Message("did not answer for {:g} s", "已 {:g} 秒无响应", timeout_s)
            if absence.silent_s >= timeout_s
            else ""
        )
    is_lost = facts.now - absence.since >= NODE_LOST_AFTER_S
    return (
        Message(
            "runs neither yrnode nor its ranks (connection refused)", "上的 yrnode 和 rank 均未运行（连接被拒绝）"
        )
        if is_lost
        else ""
    )


def is_stopping_after_failure(rank: ComponentView, groups: Mapping[str, GroupView]) -> bool:
    """Whether the rank stops because it or a peer is dead or hung. In lockstep, it can then finish no request."""
    group = groups.get(rank.spec.group or "")
    if group is None:
        return False
    causes = (rank.stop_cause, group.record.cause if group.must_stop(rank) else None)
    # The ranks still work when they restart to release memory for their worker.
    return any(
        c and c.is_problem and not c.still_answers and c.reason is not Reason.INSUFFICIENT_MEMORY for c in causes
    )


def find_restart_cause(group: GroupView, facts: Facts) -> Cause | None:
    """Return why the group must restart with a datasystem worker, although none of its own members has failed."""
    for worker in facts.components.values():
        cause = memory.find_restart_cause(worker, group, facts) or _find_restarted_worker(worker, group, facts)
        if cause is not None:
            return cause
    return None


def _find_restarted_worker(worker: ComponentView, group: GroupView, facts: Facts) -> Cause | None:
    """Return a cause if a member was started before the present worker, and the cluster file couples the two."""
    if not worker.spec.restarts_groups or worker.state not in PAST_STARTUP:
        return None
    running = (member for member in facts.list_members(group) if member.state in RUNNING)
    if all(member.started_ticks >= worker.started_ticks for member in running):
        return None
    detail = Message("it {}", "它{}", worker.last_failure.cause.message) if worker.last_failure else ""
    message = Message(
        "was restarted, and datasystem.on_worker_restart is group", "已重启，且 datasystem.on_worker_restart 为 group"
    )
    return Cause(Reason.WORKER_RESTARTED, message, detail, worker.name)
