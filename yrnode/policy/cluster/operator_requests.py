"""Exchange operator requests between this node and etcd, and find out what they mean for a target.

The later request for a target counts. A node acts on it at once and then saves it, because a full disk must not
prevent a stop. If etcd loses the request, the node writes it back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from yrnode.model.action import AcceptRequest, Action
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import OperatorRequest, RestartRequest, is_later
from yrnode.model.derived import derive_once
from yrnode.model.facts import ComponentView, Facts, GroupView
from yrnode.model.group import GroupRecord
from yrnode.model.lifecycle import WITH_PROCESS
from yrnode.model.limits import END
from yrnode.model.message import Message
from yrnode.model.revision import RolloutRequest
from yrnode.model.terms import name_operation
from yrnode.policy.cluster import protocol, writes

ALL_TARGETS = "all"
ABANDONED_AFTER_S = 30.0
"""How long after a deployment's lease has expired a stopped node that cannot report counts as an outage.

It leaves time for the host's running step. With the lease and the alert's delay, it has to stay below two minutes.
"""


def decide_request_actions(facts: Facts) -> list[Action]:
    """Accept newer requests from etcd. If there are none, publish this node's and remove its fence."""
    saved = facts.operator_requests
    stored = facts.cluster.operator_requests
    accept: list[Action] = [
        AcceptRequest(target, _create_cause(request), request)
        for target, request in stored.items()
        if target not in saved or (request != saved[target] and not is_later(saved[target].seq, request.seq))
    ]
    accept = accept or list(filter(None, [_stop_after_fence(facts) or _end_expired_stop(facts)]))
    if accept or not facts.cluster_synced or protocol.describe_mismatch(facts):
        return accept
    actions: list[Action] = [
        writes.publish_request(target, request, facts.cluster)
        for target, request in saved.items()
        if target not in facts.pending_writes and (target not in stored or is_later(request.seq, stored[target].seq))
    ]
    node = facts.node_name
    is_fenced = node in facts.cluster.fences and node not in facts.pending_writes
    if is_fenced and facts.records_restored and not _may_run_earlier_generation(facts):
        cause = Cause(
            Reason.RECOVERED,
            Message(
                "the node runs again, without processes of a previous generation",
                "节点已重新运行，且没有上一代的残留进程",
            ),
        )
        actions.append(writes.remove_fence(cause, facts))
    return actions


def _stop_after_fence(facts: Facts) -> AcceptRequest | None:
    """Request the stop of this node's ranks, if its fence demands that.

    The node makes this request itself when it returns. Before that, it would hide an outage as a planned stop.
    """
    node = facts.node_name
    fence = facts.cluster.fences.get(node)
    previous = facts.operator_requests.get(node, OperatorRequest(0))
    if fence is None or not fence.stops_ranks or previous.requested_at >= fence.requested_at:
        return None
    request = OperatorRequest(
        (previous.seq + 1) % END, False, requested_by=node, reason=fence.reason, requested_at=fence.requested_at
    )
    return AcceptRequest(node, _create_cause(request), request)


def _end_expired_stop(facts: Facts) -> AcceptRequest | None:
    node = facts.node_name
    if not _has_expired_stop(node, facts):
        return None
    stop = facts.operator_requests[node]
    request = replace(
        stop,
        seq=(stop.seq + 1) % END,
        should_run=True,
        drain_s=0.0,
        requested_by=node,
        reason=Message(
            "started again, because the lease of yrnode deploy expired", "yrnode deploy 的租约已过期，已重新启动"
        ),
        requested_at=facts.to_node_time(facts.now).wall,
        command=None,
    )
    return AcceptRequest(node, _create_cause(request), request)


def _has_expired_stop(node: str, facts: Facts) -> bool:
    expired = facts.expired_stops.get(node)
    return expired is not None and expired.request == facts.operator_requests.get(node)


def is_abandoned(node: str, facts: Facts) -> bool:
    """Whether a deployment has ended and left the node stopped, without a daemon that could end the stop."""
    if node == facts.node_name or not _has_expired_stop(node, facts):
        return False
    if facts.etcd_available and facts.cluster_synced and node in facts.cluster.nodes:
        # Its daemon would have ended the stop, so its host still has the lease.
        return False
    since = facts.expired_stops[node].since
    if absence := facts.absent_nodes.get(node):
        since = max(since, absence.since)
    return facts.now - since >= ABANDONED_AFTER_S


def find_unpublished(facts: Facts) -> list[str]:
    """Return the targets whose request on this node is not in etcd yet. Other nodes still follow an older one."""
    stored = facts.cluster.operator_requests
    return [target for target, request in facts.operator_requests.items() if stored.get(target) != request]


def _may_run_earlier_generation(facts: Facts) -> bool:
    """Whether a member on this node is older than its group record, or the record in etcd is not known here yet."""
    for group in facts.groups.values():
        stored = facts.cluster.records.get(group.name)
        if stored is None or stored.record != group.record:
            return True
        running = (member for member in facts.list_members(group) if member.state in WITH_PROCESS)
        if any(group.get_started_generation(member) < group.record.generation for member in running):
            return True
    return False


def is_paused(target: str, facts: Facts) -> bool:
    """Whether an operator has suspended automatic starts, stops and restarts of the target."""
    requests = (facts.operator_requests.get(name) for name in (ALL_TARGETS, target))
    return any(request.paused for request in requests if request is not None)


def is_component_paused(component: ComponentView, facts: Facts) -> bool:
    """Whether the component or its group is paused."""
    names = (component.name, component.spec.group, component.spec.cache_group)
    return any(is_paused(name, facts) for name in names if name)


def get_group_record(group: str, facts: Facts) -> GroupRecord | None:
    """Return this node's record of a group, or the one in etcd if the group has no members here."""
    known = facts.groups.get(group) or facts.cluster.records.get(group)
    return known.record if known else None


def find_pending_restarts(facts: Facts) -> dict[str, RestartRequest]:
    """Return the requested restarts if etcd lets them begin. Otherwise drained ranks would wait without serving."""
    is_writable = facts.etcd_available and facts.cluster_synced and facts.write_rejection is None
    return find_requested_restarts(facts) if is_writable else {}


@derive_once
def index_pending_restarts(facts: Facts) -> dict[str, tuple[str, RestartRequest]]:
    """Return for each group that is about to restart the first such request, with the group that it names."""
    restarts = reversed(find_pending_restarts(facts).items())
    return {group: (name, restart) for name, restart in restarts for group in (name, *restart.coupled_groups)}


@derive_once
def find_requested_restarts(facts: Facts) -> dict[str, RestartRequest]:
    """Return by group the restarts that have not begun and are not paused."""
    rollouts = find_requested_rollouts(facts)
    return {
        group: request.restart
        for group, request in facts.operator_requests.items()
        if request.restart is not None
        and (record := get_group_record(group, facts)) is not None
        and (group in rollouts if request.rollout else record.generation == request.restart.generation)
        and not is_paused(group, facts)
    }


@derive_once
def find_requested_rollouts(facts: Facts) -> dict[str, RolloutRequest]:
    """Return by group the rollouts that have not begun and are not paused."""
    return {
        group: request.rollout
        for group, request in facts.operator_requests.items()
        if request.rollout is not None
        and (record := get_group_record(group, facts)) is not None
        and request.rollout.attempt > record.rollout.attempt
        and not any(is_paused(name, facts) for name in (group, *request.rollout.joined_groups))
    }


def find_draining_groups(facts: Facts) -> dict[str, RestartRequest]:
    """Return the groups of this node that still finish their requests before a restart."""
    pending = find_pending_restarts(facts)
    groups = facts.groups
    return {name: pending[name] for name in pending if name in groups and groups[name].restart_request is None}


def choose_draining_node(group: GroupView, preferred: str, facts: Facts) -> str:
    """Return the one node that counts the group's requests and then stops it. Another continues if it is lost."""
    nodes = group.remaining_nodes
    candidates = (node for node in (preferred, *nodes) if node in nodes)
    return next((node for node in candidates if node in facts.cluster.nodes), facts.node_name)


def is_stopped(group: str, facts: Facts) -> bool:
    """Whether an operator has stopped the group on all nodes."""
    request = facts.operator_requests.get(group)
    return request is not None and not request.should_run


def find_draining_targets(
    targets: Iterable[str], requests: Mapping[str, OperatorRequest]
) -> Mapping[str, OperatorRequest]:
    """Return those of the nodes and groups that finish their requests before they stop."""
    found = {name: requests[name] for name in targets if name in requests}
    return {name: request for name, request in found.items() if request.drain_s > 0 and request.should_run}


def find_stop_cause(group: str, node: str, requests: Mapping[str, OperatorRequest]) -> Cause | None:
    """Return why the node's members of the group should not run, if an operator has stopped the group or the node."""
    for target in (group, node):
        if (request := requests.get(target)) is not None and not request.should_run:
            return _create_cause(request)
    return None


def _create_cause(request: OperatorRequest) -> Cause:
    operation = "drain" if request.drain_s else "start" if request.should_run else "stop"
    operation = "pause" if request.paused else operation
    return Cause(
        Reason.OPERATOR,
        request.reason
        or Message("{0} requested on {1}", "在 {1} 上请求{0}", name_operation(operation), request.requested_by),
    )
