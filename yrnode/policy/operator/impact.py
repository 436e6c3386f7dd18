"""What an operator's request affects, and whether it is possible at present."""

from __future__ import annotations

from dataclasses import dataclass

from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.facts import ComponentView, Facts, FactView
from yrnode.model.group import GroupState
from yrnode.model.layout import CACHE_GROUP, COORDINATOR, RELAY, ROUTER
from yrnode.model.lifecycle import WITH_PROCESS, ComponentState
from yrnode.model.revision import RolloutRequest
from yrnode.policy.cluster import protocol
from yrnode.policy.cluster.operator_requests import ALL_TARGETS, find_draining_targets, get_group_record, is_stopped
from yrnode.policy.components import routers
from yrnode.policy.components.component import should_run
from yrnode.policy.group import coupling
from yrnode.policy.operator import verbs
from yrnode.policy.operator.obstacles import list_pauses
from yrnode.policy.operator.verbs import FENCE, RESTART, START, STOP, ResolvedRequest
from yrnode.policy.ranks import lost_ranks
from yrnode.policy.revisions.rollout_plan import may_serve
from yrnode.policy.revisions.start_request import create_start_rollout


@dataclass(frozen=True)
class Impact:
    """The groups and components that an operator's request affects.

    `groups`: those that it is for. `components`: what starts or stops here, in this order. `coupled_groups`: other
    groups that restart too.
    """

    groups: tuple[str, ...]
    components: tuple[str, ...]
    coupled_groups: tuple[str, ...] = ()

    def list_groups(self, facts: Facts) -> list[str]:
        """Return the groups that a request is for, and those whose ranks restart with their worker."""
        own = (facts.components[name].spec.group for name in self.components)
        return [name for name in dict.fromkeys([*self.groups, *own]) if name]


def validate_request(request: ResolvedRequest, name: str = "") -> Impact:
    """Return the request's impact, or raise RequestRejected if it is not possible at present.

    `name`: of the request in messages, if not its verb.
    """
    facts = request.facts
    command = f"{name or request.verb.name} {request.target}"
    impact = compute_impact(request)
    problem = protocol.describe_mismatch(facts)
    if problem and (impact.groups or applies_without_components(request)):
        # All nodes must interpret the request in the same way.
        raise RequestRejected(f"{command}: {problem}")
    # It rejects a start for which other groups would have to restart.
    list_start_rollouts(request)
    if request.verb is RESTART:
        # No group record is written during a pause. The restart would come as a surprise after the resume.
        if paused := list_pauses(impact.list_groups(facts), facts):
            raise RequestRejected(f"{command}: {paused[0]} is paused; first run: yrnode resume {paused[0]}")
        reject_lasting_outage(command, impact, facts, request.list_started_nodes())
    return impact


def reject_lasting_outage(request: str, impact: Impact, facts: Facts, started: tuple[str, ...] = ()) -> None:
    """Raise RequestRejected if a serving group would stop and then wait for a node.

    `started`: the nodes that this request starts.
    """
    for name in (*impact.list_groups(facts), *impact.coupled_groups):
        if blocker := lost_ranks.find_restart_blocker(name, facts, started):
            raise RequestRejected(f"{request}: {blocker}")


def compute_impact(request: ResolvedRequest) -> Impact:
    facts = request.facts
    affected = _list_affected_components(request)
    ranks = _list_dependent_ranks(affected, facts) if request.verb.starts else []
    order = sorted([*affected, *ranks], key=lambda c: c.tier.order, reverse=request.verb.stops)
    restarting = {rank.spec.group for rank in ranks if rank.spec.group}
    starting = [name for name in request.groups if begins_generation(name, request)]
    coupled = dict.fromkeys(
        name
        for group in (*starting, *restarting)
        for name in list_coupled_groups(group, facts)
        if name not in request.groups and name not in restarting
    )
    return Impact(tuple(request.groups), tuple(c.name for c in order), tuple(coupled))


def _list_affected_components(request: ResolvedRequest) -> list[ComponentView]:
    """Return the components of the target that start or stop on this node."""
    facts = request.facts
    members = (name for group in facts.groups.values() if group.name in request.groups for name in group.members)
    names = {*request.singles, *members}
    if CACHE_GROUP in request.groups:
        names.add(COORDINATOR)
    if request.target == facts.node_name and request.is_node and routers.has_successor(facts):
        names.add(ROUTER)
    if ROUTER in names and request.verb is not RESTART:
        names.add(RELAY)
    own = [c for c in facts.components.values() if c.name in names]
    if request.verb is START:
        lost = {rank for name in request.groups for rank in lost_ranks.get_recovery(name, facts).lost_ranks}
        down = (c for c in own if not should_run(c, facts) or c.state is ComponentState.FAILED)
        return [c for c in down if c.name not in lost]
    # The stop of a deployment expires, so what it has stopped would start again.
    if request.verb is STOP and facts.node_name not in facts.deploy_stops:
        return [c for c in own if c.state in WITH_PROCESS or should_run(c, facts) or is_stopped_by_drill(c, facts)]
    return own


def _list_dependent_ranks(starting: list[ComponentView], facts: Facts) -> list[ComponentView]:
    """Return the other ranks that restart with their worker."""
    if not any(c.spec.restarts_groups for c in starting):
        return []
    running = (c for c in facts.components.values() if c.state in WITH_PROCESS and should_run(c, facts))
    return [c for c in running if c.spec.group and c not in starting]


def applies_without_components(request: ResolvedRequest) -> bool:
    """Whether the request has an effect even if no component on this node starts or stops."""
    facts = request.facts
    target = request.target
    is_remote_group = target in facts.group_layouts and target not in facts.groups
    if not (request.verb.starts or request.verb.stops) or request.is_node or target == ALL_TARGETS or is_remote_group:
        return True
    if request.verb is START and find_draining_targets(request.groups, facts.operator_requests):
        return True
    own = (g for g in facts.groups.values() if request.is_local or target in (g.name, *g.members))
    return any(facts.node_name in group.record.recovery.vacated_nodes for group in own)


def validate_drained_stop(request: ResolvedRequest) -> None:
    """Raise UsageError unless this stop can wait for unfinished requests."""
    if request.singles or request.is_local:
        command = f"stop {request.target} --drain"
        raise UsageError(f"{command}: only for a group, a node or all; drain that first, then stop without the flag")


def list_groups_to_drain(request: ResolvedRequest) -> list[str]:
    """Return the groups that a stop or a restart interrupts while they serve."""
    facts = request.facts
    impact = compute_impact(request)
    if not verbs.list_serving_groups(facts).keys() >= set(impact.groups):
        # After a restart of the cache group, each node restarts its ranks when its worker is ready.
        return []
    return [name for name in impact.list_groups(facts) if may_serve(name, facts)]


def list_groups_to_check(request: ResolvedRequest) -> dict[str, tuple[str, ...]]:
    """Return the serving groups that a restart would stop, with their nodes. Any other group has nothing to lose."""
    facts = request.facts
    impact = compute_impact(request)
    nodes = verbs.list_serving_groups(facts)
    names = (*impact.list_groups(facts), *impact.coupled_groups)
    return {name: nodes[name] for name in names if name in nodes and may_serve(name, facts)}


def is_stopped_by_drill(component: ComponentView, node: FactView) -> bool:
    """Whether a drill keeps etcd stopped. The drill starts it again, unless an operator makes another request."""
    request = component.stop_request
    return not component.should_run and request is not None and request is node.drill_request


def begins_generation(name: str, request: ResolvedRequest) -> bool:
    """Whether the request restarts a group on all nodes, which also restarts the groups that are coupled to it."""
    facts = request.facts
    group = facts.groups.get(name)
    record = get_group_record(name, facts)
    state = record.state if record else None
    if request.verb is START:
        runs = group.should_run if group else not is_stopped(name, facts)
        runs = runs or lost_ranks.serves_without(name, facts.node_name, facts)
        return not request.is_node and (not runs or state is GroupState.FAILED)
    # A group that is stopped by its name restarts the others only when it is started again.
    return request.verb is RESTART or ((request.is_node or request.is_local) and state is GroupState.RUNNING)


def list_coupled_groups(name: str, facts: Facts) -> tuple[str, ...]:
    """Return the groups that would restart with this one now."""
    group = facts.groups.get(name) or facts.group_layouts[name]
    return tuple(coupling.find_coupled_records(group.coupled_groups, facts))


def list_start_rollouts(request: ResolvedRequest) -> dict[str, RolloutRequest]:
    """Return a rollout for each stopped group that starts with another revision.

    The start of a node changes no revision.
    """
    groups = request.groups if request.verb is START and not request.is_node else ()
    return {name: rollout for name in groups if (rollout := create_start_rollout(name, request.facts))}


def find_scope(request: ResolvedRequest, impact: Impact) -> tuple[list[str], list[str]]:
    """Return the groups that start or stop as a whole, or whose automatic restarts are controlled, and the nodes."""
    facts = request.facts
    target = request.target
    layouts = facts.group_layouts
    serving = [name for name, layout in layouts.items() if layout.rank_count]
    if request.verb is FENCE:
        former = {group.name for group in facts.groups.values() if target in group.record.nodes}
        return [name for name in serving if target in layouts[name].nodes or name in former], [target]
    if not request.pause_targets:
        groups = list(dict.fromkeys([*impact.list_groups(facts), *impact.coupled_groups]))
    elif target == ALL_TARGETS:
        return serving, list(facts.cluster_nodes)
    elif not (groups := [name for name in request.pause_targets if name not in facts.components]):
        # The pause of a component applies to those of the same name on all nodes.
        return [], list(facts.names.component_nodes.get(target) or [facts.node_name])
    here = [facts.node_name] if impact.components else []
    members = (node for name in groups if name in layouts for node in layouts[name].nodes)
    return groups, list(dict.fromkeys([*here, *members]))
