"""Find what keeps an operator's request from having its full effect: earlier requests, and lost ranks.

Example: after `yrnode stop b`, `yrnode start serve` on node a is accepted, but the group waits for b.
"""

from __future__ import annotations

from yrnode.node.operator import targets
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import ALL_TARGETS
from yrnode.policy.components.services import list_dependent_groups
from yrnode.policy.ranks.lost_ranks import get_recovery


def list_obstacles(node_state: NodeState, verb: str, target: str) -> list[str]:
    """One line for each, with the command that removes it. Called before the request is applied."""
    paused = targets.list_paused_targets(node_state)
    stopped = list[str]()
    if verb == "resume":
        resumed = targets.list_pause_targets(node_state, verb, target)
        component = node_state.components.get(target)
        members = node_state.groups[target].members if target in node_state.groups else ()
        overlapping = (ALL_TARGETS, *members, component and component.spec.cache_group)
        paused = [name for name in paused if name in overlapping and name not in resumed]
    elif verb in ("start", "restart"):
        groups, _ = targets.resolve_target(node_state, verb, target)
        paused = [name for name in paused if groups and name in (ALL_TARGETS, *groups)]
        stopped = _list_stopped_dependencies(node_state, verb, target)
    else:
        return []
    return [
        *(f"{name} stays paused; run: yrnode resume {name}" for name in paused),
        *(f"{name} stays stopped; run: yrnode start {name}" for name in stopped),
        *(_describe_lost_ranks(node_state, target) if verb == "start" else ()),
    ]


def _describe_lost_ranks(node_state: NodeState, target: str) -> list[str]:
    snapshot = node_state.create_snapshot(0.0)
    return [
        f"{name} continues without {', '.join(lost)}; run: yrnode restart {name}"
        for name in targets.resolve_target(node_state, "start", target)[0]
        if (lost := get_recovery(name, snapshot).lost_ranks)
    ]


def _list_stopped_dependencies(node_state: NodeState, verb: str, target: str) -> list[str]:
    """The stopped nodes, groups and local components that the start waits for, and does not start itself."""
    groups, singles = targets.resolve_target(node_state, verb, target)
    serving = targets.list_serving_groups(node_state)
    components = node_state.components.values()
    needed = {node for group in groups for node in serving.get(group, ())}
    needed -= set(targets.list_started_nodes(node_state, verb, target))
    if targets.is_node_target(node_state, target):
        needed.update(groups)
    starting = [c for c in components if c.name in singles or c.spec.group in groups]
    lower = [c for c in components if any(other.spec.starts_after(c.spec) for other in starting)]
    snapshot = node_state.create_snapshot(0.0)
    lower += [c for c in components if set(groups) & set(list_dependent_groups(c.name, snapshot))]
    # Other members replace a stopped member of etcd, and a drill starts etcd again by itself.
    lower = [c for c in lower if c not in starting and c.spec.replicas == 1]
    needed.update(c.spec.group for c in lower if c.spec.group)
    return [
        *(
            name
            for name, request in node_state.operator_requests.items()
            if name in needed and not request.should_run
        ),
        *(c.name for c in lower if not c.should_run and c.stop_request is not node_state.drill_request),
    ]
