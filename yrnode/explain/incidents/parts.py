"""The condition of a group or a router, as the requests of users experience it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from yrnode.model.group import Phase
from yrnode.model.incident import Incident, NodeTime
from yrnode.model.message import Message
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import operator_requests
from yrnode.policy.ranks.collapses import must_hold_clients
from yrnode.policy.routing.backends import find_fault


class Condition(str, Enum):
    """The condition of a group or of the router."""

    READY = "ready"
    STARTING = "starting"  # for the first time, or after a shutdown
    RESTARTING = "restarting"
    RECOVERING = "recovering"  # inside its engines
    DRAINING = "draining"
    UNHEALTHY = "unhealthy"  # does not work, and does not restart now
    UNANSWERED = "unanswered"  # requests through the router fail, and the faulty part is not known
    UNREACHABLE = "unreachable"
    FAILED = "failed"
    STOPPED = "stopped"
    UNKNOWN = "unknown"


WORKING = (Condition.READY, Condition.UNKNOWN)
"""A part with one of these conditions may serve requests. The better one is first."""


@dataclass(frozen=True)
class HeadlinePart:
    """A group or the router. `since`: monotonic seconds, if it is not ready. `detail`: for stopped and unknown.
    A ready group has both if it has lost ranks. `loss`: that of a machine, if it is the reason."""

    condition: Condition
    since: float | None = None
    detail: str = ""
    loss: Incident | None = None
    is_unrouted: bool = False
    """The group is ready, but the router lacks it or cannot reach it."""


def find_requested_stop(name: str, nodes: Sequence[str], snapshot: Snapshot) -> HeadlinePart | None:
    requests = snapshot.operator_requests
    for target in (name, *nodes):
        request = requests.get(target)
        if request is not None and request.stops_target and not operator_requests.is_abandoned(target, snapshot):
            since = snapshot.to_monotonic(NodeTime(request.requested_by, request.requested_at))
            condition = Condition.DRAINING if request.should_run else Condition.STOPPED
            return HeadlinePart(condition, since, request.reason)
    if found := operator_requests.index_pending_restarts(snapshot).get(name):
        _, restart = found
        return HeadlinePart(Condition.DRAINING, None, restart.reason)
    return None


def is_ready_for_requests(group: str, snapshot: Snapshot) -> bool:
    if find_fault(group, snapshot):
        return False
    reports = snapshot.cluster.phase_reports(group)
    nodes = snapshot.group_layouts[group].nodes
    if record := operator_requests.get_group_record(group, snapshot):
        if record.recovery.is_active:
            return False
        nodes = record.recovery.list_remaining_nodes(nodes)
    is_ready = all(node in reports and reports[node].phase is Phase.READY for node in nodes)
    return is_ready and not must_hold_clients(group, snapshot) and find_requested_stop(group, nodes, snapshot) is None


def create_shutdown_part(node: str, since: float | None = None) -> HeadlinePart:
    return HeadlinePart(
        Condition.STOPPED, since, Message("yrnode was shut down on {}", "{} 上的 yrnode 已停止", node)
    )


def create_unknown_part(node: str, snapshot: Snapshot) -> HeadlinePart:
    if not snapshot.etcd_available:
        return HeadlinePart(Condition.UNKNOWN, snapshot.etcd_status_since, snapshot.etcd_error.message)
    if not snapshot.cluster_synced or not node:
        return HeadlinePart(Condition.UNKNOWN, None, Message("no updates from etcd", "未收到 etcd 的更新"))
    absence = snapshot.absent_nodes.get(node)
    return HeadlinePart(
        Condition.UNKNOWN,
        absence.since if absence else None,
        Message("no report from node {}", "节点 {} 未上报状态", node),
    )
