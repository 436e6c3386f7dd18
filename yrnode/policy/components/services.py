"""Find the services that a group waits for, on this node and on others.

A service must be ready on each of its nodes. An absent node is waited for, because its service may be dead. A fenced
node is not, unless the service has no other one.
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
        if group in groups:
            nodes = current.list_nodes(service)
            awaited[service] = tuple(node for node in nodes if node not in snapshot.cluster.fences) or nodes
    return awaited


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
