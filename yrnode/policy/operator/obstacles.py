"""Find what keeps an operator's request from having its full effect: earlier requests, images and lost ranks.

Example: after `yrnode stop b`, `yrnode start serve` on node a is accepted, but the group waits for b.
"""

from __future__ import annotations

from collections.abc import Sequence

from yrnode.model.facts import Facts
from yrnode.policy.cluster.images import find_mixed_images
from yrnode.policy.cluster.operator_requests import ALL_TARGETS
from yrnode.policy.components.services import list_dependent_groups
from yrnode.policy.operator.verbs import (
    RESTART,
    RESUME,
    START,
    ResolvedRequest,
    list_paused_targets,
    list_serving_groups,
)
from yrnode.policy.ranks.lost_ranks import get_recovery


def list_obstacles(request: ResolvedRequest) -> list[str]:
    """Describe each obstacle in a line, with the command that removes it. Call this before the request is applied."""
    facts = request.facts
    stopped = list[str]()
    if request.verb is RESUME:
        component = facts.components.get(request.target)
        members = facts.groups[request.target].members if request.target in facts.groups else ()
        overlapping = {ALL_TARGETS, *members, component and component.spec.cache_group} - {*request.pause_targets}
        paused = [name for name in list_paused_targets(facts) if name in overlapping]
    elif request.verb in (START, RESTART):
        paused = list_pauses(request.groups, facts)
        stopped = _list_stopped_dependencies(request)
    else:
        return []
    lost = {name: ", ".join(get_recovery(name, facts).lost_ranks) for name in request.groups if request.verb is START}
    mixed = [name for name in request.groups if request.verb.starts and find_mixed_images(name, facts)]
    return [
        *(f"{name} does not start on mixed images; run: yrnode deploy cluster.yaml" for name in mixed),
        *(f"{name} stays paused; run: yrnode resume {name}" for name in paused),
        *(f"{name} stays stopped; run: yrnode start {name}" for name in stopped),
        *(f"{name} continues without {ranks}; run: yrnode restart {name}" for name, ranks in lost.items() if ranks),
    ]


def list_pauses(groups: Sequence[str], facts: Facts) -> list[str]:
    """Return the paused targets that include one of the groups."""
    return [name for name in list_paused_targets(facts) if groups and name in (ALL_TARGETS, *groups)]


def _list_stopped_dependencies(request: ResolvedRequest) -> list[str]:
    """Return the stopped nodes, groups and local components that the start waits for, and does not start itself."""
    facts = request.facts
    groups = request.groups
    serving = list_serving_groups(facts)
    components = facts.components.values()
    needed = {node for group in groups for node in serving.get(group, ())}
    needed -= set(request.list_started_nodes())
    if request.is_node:
        needed.update(groups)
    starting = [c for c in components if c.name in request.singles or c.spec.group in groups]
    lower = [c for c in components if any(other.spec.starts_after(c.spec) for other in starting)]
    lower += [c for c in components if set(groups) & set(list_dependent_groups(c.name, facts))]
    # Other members replace a stopped member of etcd, and a drill starts etcd again by itself.
    lower = [c for c in lower if c not in starting and c.spec.replicas == 1]
    needed.update(c.spec.group for c in lower if c.spec.group)
    return [
        *(name for name, earlier in facts.operator_requests.items() if name in needed and not earlier.should_run),
        *(c.name for c in lower if not c.should_run and c.stop_request is not facts.drill_request),
    ]
