"""Decide when a spare replaces a lost node without a command.

Every node evaluates the same rules for its status. Only the chosen spare writes the replacement, so it runs, has
checked the revision, and has itself had no answer from the lost node. So the delay begins again when the spare
restarts or loses etcd. Replacements are `at_most_every` apart by the wall clock, because a fault that moves with the
roles would otherwise use up all spares.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from yrnode.model.action import WriteReplacements
from yrnode.model.facts import Connection, Facts, NodeAbsence
from yrnode.model.message import Message
from yrnode.model.replacement import REPLACEMENTS
from yrnode.policy.cluster import images, operator_requests, protocol, writes
from yrnode.policy.components.routers import find_node_stop
from yrnode.policy.spares import conditions

STOPPED_SPARE = Message("it is stopped by an operator", "已被手动停止")
MAX_LOST_SHARE = 0.25
"""If more than one node and more than this share are lost, the likely cause is a switch or the power."""


@dataclass(frozen=True)
class PlannedReplacement:
    """The pending replacement of a lost node by a spare.

    `new`: empty if no spare is usable. `due_at`: monotonic seconds. `obstacle`: why it is not automatic.
    """

    old: str
    new: str
    due_at: float
    obstacle: str


def decide_action(facts: Facts) -> WriteReplacements | None:
    """Write back the replacements that etcd has lost, or replace a node."""
    revisions = facts.revisions
    cluster = facts.cluster
    if not facts.cluster_synced or REPLACEMENTS in facts.pending_writes:
        return None
    if revisions.replacements.count > cluster.replacements.count and not protocol.describe_mismatch(facts):
        return WriteReplacements(REPLACEMENTS, revisions.replacements, (writes.require_replacements(cluster),))
    is_checked = revisions.check.revision == revisions.current
    if facts.node_name not in revisions.spares.machines or not is_checked or facts.shutting_down:
        return None
    for plan in plan_replacements(facts):
        if plan.new == facts.node_name and not plan.obstacle and facts.now >= plan.due_at:
            return conditions.write_replacement(plan.old, plan.new, "", facts)
    return None


def plan_replacements(facts: Facts) -> list[PlannedReplacement]:
    """Return one for each absent node with roles, the earliest first. There are none without spares."""
    spares = facts.revisions.spares
    if not spares.machines or not facts.absent_nodes:
        return []
    absent = [node for node in list_active_nodes(facts) if node in facts.absent_nodes]
    if not absent:
        return []
    available = [spare for spare in spares.machines if not find_unavailability(spare, facts)]
    general = _find_general_obstacle(absent, available, facts)
    plans = []
    for old in absent:
        new = next((spare for spare in available if not find_image_conflict(spare, old, facts)), "")
        conflict = find_image_conflict(available[0], old, facts) if available and not new else ""
        obstacle = _find_own_obstacle(old, facts) or general or conflict
        plans.append(PlannedReplacement(old, new, _get_due_time(old, facts), obstacle))
    return sorted(plans, key=lambda plan: plan.due_at)


def can_replace_now(plan: PlannedReplacement, facts: Facts) -> bool:
    """Whether `yrnode replace` would be accepted, and a probe has shown that it is needed."""
    obstacle = conditions.find_cluster_obstacle(facts) or conditions.find_node_obstacle(plan.old, facts)
    is_down = facts.absent_nodes[plan.old].connection in (Connection.NO_ANSWER, Connection.REFUSED)
    return bool(plan.new) and not obstacle and is_down


def list_active_nodes(facts: Facts) -> list[str]:
    """Return the nodes that have roles in the current revision, or still have ranks."""
    spares = facts.revisions.spares.machines
    return [node for node in facts.cluster_nodes if node not in spares or conditions.list_groups(node, facts)]


def find_unavailability(spare: str, facts: Facts, *, ignores_check: bool = False) -> str:
    """Return why the spare is not used by itself, or an empty string."""
    obstacle = conditions.find_spare_obstacle(spare, facts, ignores_check=ignores_check)
    return obstacle or (STOPPED_SPARE if find_node_stop(spare, facts) else "")


def find_image_conflict(spare: str, old: str, facts: Facts) -> str:
    """Return why the groups of `old` would not start with this available spare, or an empty string."""
    report = facts.cluster.nodes[spare].health.revisions
    for group in conditions.list_groups(old, facts):
        if node := next(images.list_conflicts(report, old, group, facts), ""):
            return Message(
                "{} has a different image than {}; run yrnode deploy",
                "{} 的镜像与 {} 不同；请运行 yrnode deploy",
                spare,
                node,
            )
    return ""


def _find_general_obstacle(absent: list[str], available: list[str], facts: Facts) -> str:
    lost = [node for node in absent if not _find_planned_work(node, facts)]
    if not facts.revisions.spares.is_automatic:
        return Message("spares.automatic is false", "spares.automatic 为 false")
    if len(lost) > max(1, MAX_LOST_SHARE * len(list_active_nodes(facts))):
        return Message("{} nodes are lost at the same time", "{} 个节点同时丢失", len(lost))
    return conditions.find_cluster_obstacle(facts) or (
        "" if available else Message("no spare is available", "没有可用的备用节点")
    )


def _find_planned_work(node: str, facts: Facts) -> str:
    groups = conditions.list_groups(node, facts)
    if node in facts.deploy_stops:
        # The deployment has also caused the shutdown of its old container.
        if not operator_requests.is_abandoned(node, facts):
            return Message("yrnode deploy is replacing its container", "yrnode deploy 正在替换其容器")
    elif find_node_stop(node, facts):
        return Message("it was drained or stopped by an operator", "已被手动清空或停止")
    elif node in facts.cluster.shutdowns:
        return Message("it was shut down gracefully", "已正常关停")
    if groups and all(operator_requests.is_stopped(name, facts) for name in groups):
        return Message("{} is stopped", "{} 已停止", groups[0])
    return ""


def _find_own_obstacle(old: str, facts: Facts) -> str:
    connection = facts.absent_nodes[old].connection
    if obstacle := _find_planned_work(old, facts) or conditions.find_node_obstacle(old, facts):
        return obstacle
    if connection is Connection.ACCEPTED:
        return Message("its components still accept connections", "其组件仍可连接")
    if connection is Connection.UNKNOWN:
        return Message("its ports have not been probed yet", "尚未探测其端口")
    for name in conditions.list_groups(old, facts):
        record = operator_requests.get_group_record(name, facts)
        if record is not None and old in record.recovery.vacated_nodes:
            return Message(
                "{} serves without it, and would have to restart",
                "{} 在缺少它的情况下仍在提供服务，替换将导致重启",
                name,
            )
    return ""


def _get_due_time(old: str, facts: Facts) -> float:
    revisions = facts.revisions
    wait_s = max(revisions.spares.after_s, facts.settings.network_timeout_s)
    automatic = [step for step in revisions.replacements.history if not step.requested_by]
    last_at = facts.to_monotonic(automatic[-1].at) if automatic else -math.inf
    return max(_get_loss_time(facts.absent_nodes[old]) + wait_s, last_at + revisions.spares.period_s)


def _get_loss_time(absence: NodeAbsence) -> float:
    """Return since when the node counts as lost. Its ranks may have outlived its daemon."""
    return absence.unchanged_since if absence.has_answered else absence.since
