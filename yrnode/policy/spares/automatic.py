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
from yrnode.model.replacement import REPLACEMENTS
from yrnode.model.snapshot import Connection, NodeAbsence, Snapshot
from yrnode.policy.cluster import images, operator_requests, protocol, writes
from yrnode.policy.components.routers import find_node_stop
from yrnode.policy.spares import conditions

STOPPED_SPARE = "it is stopped by an operator"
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


def decide_action(snapshot: Snapshot) -> WriteReplacements | None:
    """Write back the replacements that etcd has lost, or replace a node."""
    revisions = snapshot.revisions
    cluster = snapshot.cluster
    if not snapshot.cluster_synced or REPLACEMENTS in snapshot.pending_writes:
        return None
    if revisions.replacements.count > cluster.replacements.count and not protocol.describe_mismatch(snapshot):
        return WriteReplacements(REPLACEMENTS, revisions.replacements, (writes.require_replacements(cluster),))
    is_checked = revisions.check.revision == revisions.current
    if snapshot.node_name not in revisions.spares.machines or not is_checked or snapshot.shutting_down:
        return None
    for plan in plan_replacements(snapshot):
        if plan.new == snapshot.node_name and not plan.obstacle and snapshot.now >= plan.due_at:
            return conditions.write_replacement(plan.old, plan.new, "", snapshot)
    return None


def plan_replacements(snapshot: Snapshot) -> list[PlannedReplacement]:
    """Return one for each absent node with roles, the earliest first. There are none without spares."""
    spares = snapshot.revisions.spares
    if not spares.machines or not snapshot.absent_nodes:
        return []
    absent = [node for node in list_active_nodes(snapshot) if node in snapshot.absent_nodes]
    if not absent:
        return []
    available = [spare for spare in spares.machines if not find_unavailability(spare, snapshot)]
    general = _find_general_obstacle(absent, available, snapshot)
    plans = []
    for old in absent:
        new = next((spare for spare in available if not find_image_conflict(spare, old, snapshot)), "")
        conflict = find_image_conflict(available[0], old, snapshot) if available and not new else ""
        obstacle = _find_own_obstacle(old, snapshot) or general or conflict
        plans.append(PlannedReplacement(old, new, _get_due_time(old, snapshot), obstacle))
    return sorted(plans, key=lambda plan: plan.due_at)


def can_replace_now(plan: PlannedReplacement, snapshot: Snapshot) -> bool:
    """Whether `yrnode replace` would be accepted, and a probe has shown that it is needed."""
    obstacle = conditions.find_cluster_obstacle(snapshot) or conditions.find_node_obstacle(plan.old, snapshot)
    is_down = snapshot.absent_nodes[plan.old].connection in (Connection.NO_ANSWER, Connection.REFUSED)
    return bool(plan.new) and not obstacle and is_down


def list_active_nodes(snapshot: Snapshot) -> list[str]:
    """Return the nodes that have roles in the current revision, or still have ranks."""
    spares = snapshot.revisions.spares.machines
    return [node for node in snapshot.cluster_nodes if node not in spares or conditions.list_groups(node, snapshot)]


def find_unavailability(spare: str, snapshot: Snapshot, *, ignores_check: bool = False) -> str:
    """Return why the spare is not used by itself, or an empty string."""
    obstacle = conditions.find_spare_obstacle(spare, snapshot, ignores_check=ignores_check)
    return obstacle or (STOPPED_SPARE if find_node_stop(spare, snapshot) else "")


def find_image_conflict(spare: str, old: str, snapshot: Snapshot) -> str:
    """Return why the groups of `old` would not start with this available spare, or an empty string."""
    report = snapshot.cluster.nodes[spare].health.revisions
    for group in conditions.list_groups(old, snapshot):
        if node := next(images.list_conflicts(report, old, group, snapshot), ""):
            return f"{spare} has a different image than {node}; run yrnode deploy"
    return ""


def _find_general_obstacle(absent: list[str], available: list[str], snapshot: Snapshot) -> str:
    lost = [node for node in absent if not _find_planned_work(node, snapshot)]
    if not snapshot.revisions.spares.is_automatic:
        return "spares.automatic is false"
    if len(lost) > max(1, MAX_LOST_SHARE * len(list_active_nodes(snapshot))):
        return f"{len(lost)} nodes are lost at the same time"
    return conditions.find_cluster_obstacle(snapshot) or ("" if available else "no spare is available")


def _find_planned_work(node: str, snapshot: Snapshot) -> str:
    groups = conditions.list_groups(node, snapshot)
    if node in snapshot.deploy_stops:
        # The deployment has also caused the shutdown of its old container.
        if not operator_requests.is_abandoned(node, snapshot):
            return "yrnode deploy is replacing its container"
    elif find_node_stop(node, snapshot):
        return "it was drained or stopped by an operator"
    elif node in snapshot.cluster.shutdowns:
        return "it was shut down gracefully"
    if groups and all(operator_requests.is_stopped(name, snapshot) for name in groups):
        return f"{groups[0]} is stopped"
    return ""


def _find_own_obstacle(old: str, snapshot: Snapshot) -> str:
    connection = snapshot.absent_nodes[old].connection
    if obstacle := _find_planned_work(old, snapshot) or conditions.find_node_obstacle(old, snapshot):
        return obstacle
    if connection is Connection.ACCEPTED:
        return "its components still accept connections"
    if connection is Connection.UNKNOWN:
        return "its ports have not been probed yet"
    for name in conditions.list_groups(old, snapshot):
        record = operator_requests.get_group_record(name, snapshot)
        if record is not None and old in record.recovery.vacated_nodes:
            return f"{name} serves without it, and would have to restart"
    return ""


def _get_due_time(old: str, snapshot: Snapshot) -> float:
    revisions = snapshot.revisions
    wait_s = max(revisions.spares.after_s, snapshot.settings.network_timeout_s)
    automatic = [step for step in revisions.replacements.history if not step.requested_by]
    last_at = snapshot.to_monotonic(automatic[-1].at) if automatic else -math.inf
    return max(_get_loss_time(snapshot.absent_nodes[old]) + wait_s, last_at + revisions.spares.period_s)


def _get_loss_time(absence: NodeAbsence) -> float:
    """Return since when the node counts as lost. Its ranks may have outlived its daemon."""
    return absence.unchanged_since if absence.has_answered else absence.since
