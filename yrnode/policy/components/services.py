"""Find the services that a group waits for, on this node and on others.

A service must be ready on each of its nodes. An absent node is waited for, because its service may be dead. A fenced
node is not, unless the service has no other one.

`apply` must not put a group at risk. So a group whose own revision does not need the service on a node waits for it
only after it has been ready there.
"""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.model.facts import ComponentView, Facts
from yrnode.model.group import GroupState
from yrnode.model.grouping import group_pairs
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message, add_remark
from yrnode.model.revision import ComponentRollout
from yrnode.model.terms import name_state
from yrnode.model.text import join_names


def list_dependent_groups(service: str, facts: Facts) -> tuple[str, ...]:
    """Return the groups that need the component. There are none unless it is a service."""
    current = facts.revisions.rendered.get(facts.revisions.current)
    return current.needed_by.get(service, ()) if current else ()


def list_awaited_services(
    group: str | None, facts: Facts, *, takes_current: bool = False
) -> dict[str, tuple[str, ...]]:
    """Return by service the nodes on which it must be ready before the group starts.

    `takes_current`: the group will start with the current revision instead of its own.
    """
    current = facts.revisions.rendered.get(facts.revisions.current)
    if current is None:
        return {}
    awaited = {}
    for service, groups in current.needed_by.items():
        if group is not None and group in groups:
            nodes = current.list_nodes(service)
            if not takes_current:
                nodes = tuple(node for node in nodes if _is_needed(service, node, group, facts))
            awaited[service] = tuple(node for node in nodes if node not in facts.cluster.fences) or nodes
    return awaited


def _is_needed(service: str, node: str, group: str, facts: Facts) -> bool:
    revisions = facts.revisions
    own = revisions.rendered.get(revisions.assigned.get(group, revisions.current))
    if own is None or (group in own.needed_by.get(service, ()) and node in own.list_nodes(service)):
        return True
    return not _has_never_been_ready(service, node, facts)


def _has_never_been_ready(service: str, node: str, facts: Facts) -> bool:
    """Whether the service has never been ready on the node. Its first ready revision is good at once."""
    if node == facts.node_name:
        rollout = facts.revisions.rollouts.get(service)
        return rollout is None or not rollout.good
    report = facts.cluster.get_component_report(node, service)
    return node in facts.cluster.nodes if report is None else not report.rollout.good


def find_broken_service(group: str, facts: Facts, *, takes_current: bool = False) -> str | None:
    """Describe a service that the group waits for and that is not on its way to become ready."""
    for service, nodes in list_awaited_services(group, facts, takes_current=takes_current).items():
        for node in nodes:
            if _is_broken(service, node, facts):
                return Message(
                    "{} on {} ({})", "{} on {}（{}）", service, node, _describe_state(service, node, facts)
                )
    return None


def _is_broken(service: str, node: str, facts: Facts) -> bool:
    found: ComponentView | ComponentRollout | None
    if node == facts.node_name:
        found = facts.components.get(service)
    elif node in facts.cluster.nodes:
        found = facts.cluster.get_component_report(node, service)
    else:
        return True
    if found is None:
        return False
    return not found.should_run or found.state in (ComponentState.BACKOFF, ComponentState.FAILED)


def list_unready_parts(component: ComponentView, facts: Facts) -> list[str]:
    """Return the services of its own group on this node that a rank waits for, once the group starts. Without a
    running Ray, vLLM would start one of its own."""
    group = facts.groups.get(component.spec.group or "")
    if group is None or group.record.state is not GroupState.RUNNING:
        return []
    parts = (member for member in facts.list_members(group) if component.spec.has_part(member.spec))
    return [add_remark(part.name, name_state(part.state)) for part in parts if part.state is not ComponentState.READY]


def describe_unready_services(group: str | None, facts: Facts, *, takes_current: bool = False) -> Iterator[str]:
    """Describe the services that the group waits for, such as `service/redis on a, b (starting)`."""
    for service, nodes in list_awaited_services(group, facts, takes_current=takes_current).items():
        by_state = group_pairs((_describe_state(service, node, facts), node) for node in nodes)
        by_state.pop(ComponentState.READY.value, None)
        yield from (
            Message("{0} on {1} ({2})", "{1} 上的 {0}（{2}）", service, join_names(unready), state)
            for state, unready in by_state.items()
        )


def _describe_state(service: str, node: str, facts: Facts) -> str:
    if node == facts.node_name:
        own = facts.components.get(service)
        if own is None:
            return Message("not loaded yet", "尚未加载")
        is_ending = own.exit_cause is not None or own.restart_request is not None or not own.should_run
        return (ComponentState.STOPPING if is_ending and own.state is ComponentState.READY else own.state).value
    if node not in facts.cluster.nodes:
        return (
            Message("node fenced", "节点已隔离")
            if node in facts.cluster.fences
            else Message("node absent", "节点离线")
        )
    report = facts.cluster.get_component_report(node, service)
    if report is None:
        return Message("not loaded yet", "尚未加载")
    is_ending = report.state is ComponentState.READY and not report.should_run
    return (ComponentState.STOPPING if is_ending else report.state).value
