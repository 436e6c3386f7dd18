"""Find the services that a group waits for, on this node and on others.

A service must be ready on each of its nodes. An absent node is waited for, because its service may be dead. A fenced
node is not, unless the service has no other one.

`apply` must not put a group at risk. So a group whose own revision does not need the service on a node waits for it
only after it has been ready there.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot


def list_dependent_groups(service: str, snapshot: Snapshot) -> tuple[str, ...]:
    """Return the groups that need the component. There are none unless it is a service."""
    current = snapshot.revisions.rendered.get(snapshot.revisions.current)
    return current.needed_by.get(service, ()) if current else ()


def list_awaited_services(group: str | None, snapshot: Snapshot) -> dict[str, tuple[str, ...]]:
    """Return by service the nodes on which it must be ready before the group starts."""
    current = snapshot.revisions.rendered.get(snapshot.revisions.current)
    if current is None:
        return {}
    awaited = {}
    for service, groups in current.needed_by.items():
        if group is not None and group in groups:
            nodes = tuple(n for n in current.list_nodes(service) if _is_needed(service, n, group, snapshot))
            awaited[service] = tuple(node for node in nodes if node not in snapshot.cluster.fences) or nodes
    return awaited


def _is_needed(service: str, node: str, group: str, snapshot: Snapshot) -> bool:
    revisions = snapshot.revisions
    own = revisions.rendered.get(revisions.assigned.get(group, revisions.current))
    if own is None or (group in own.needed_by.get(service, ()) and node in own.list_nodes(service)):
        return True
    return not _has_never_been_ready(service, node, snapshot)


def _has_never_been_ready(service: str, node: str, snapshot: Snapshot) -> bool:
    """The first revision with which a service becomes ready is good at once."""
    if node == snapshot.node_name:
        rollout = snapshot.revisions.rollouts.get(service)
        return rollout is None or not rollout.good
    registration = snapshot.cluster.nodes.get(node)
    if registration is None:
        return False
    report = registration.health.revisions.components.get(service)
    return report is None or not report.rollout.good


def describe_unready_services(group: str | None, snapshot: Snapshot) -> Iterator[str]:
    """Example: `service/redis on a, b (starting)`."""
    for service, nodes in list_awaited_services(group, snapshot).items():
        by_state = defaultdict(list)
        for node in nodes:
            by_state[_describe_state(service, node, snapshot)].append(node)
        by_state.pop(ComponentState.READY.value, None)
        yield from (f"{service} on {', '.join(unready)} ({state})" for state, unready in by_state.items())


def _describe_state(service: str, node: str, snapshot: Snapshot) -> str:
    if node == snapshot.node_name:
        own = snapshot.components.get(service)
        if own is None:
            return "not loaded yet"
        is_ending = own.exit_cause is not None or own.restart_request is not None or not own.should_run
        return (ComponentState.STOPPING if is_ending and own.state is ComponentState.READY else own.state).value
    registration = snapshot.cluster.nodes.get(node)
    if registration is None:
        return "node fenced" if node in snapshot.cluster.fences else "node absent"
    report = registration.health.revisions.components.get(service)
    if report is None:
        return "not loaded yet"
    is_ending = report.state is ComponentState.READY and not report.should_run
    return (ComponentState.STOPPING if is_ending else report.state).value
