"""The verbs of operators, and the groups and components that the target of a request stands for.

A group, a node and `all` mean the same on every node. A component and `local` are those of this node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.facts import ComponentView, Facts, FactView
from yrnode.model.group import GroupKind
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.policy.cluster.operator_requests import ALL_TARGETS
from yrnode.policy.ranks.lost_ranks import serves_without

LOCAL_TARGETS = "local"


@dataclass(frozen=True)
class Verb:
    """A kind of operator's request, such as `stop`, and what it does.

    `starts`, `stops`: whether it does that to components. `pauses`: False if it ends a pause. `takes_node`: a node
    may be its target.
    """

    name: str
    starts: bool = False
    stops: bool = False
    pauses: bool | None = None
    takes_node: bool = False


START = Verb("start", starts=True, takes_node=True)
STOP = Verb("stop", stops=True, takes_node=True)
RESTART = Verb("restart", starts=True, stops=True)
PAUSE = Verb("pause", pauses=True)
RESUME = Verb("resume", pauses=False)
FENCE = Verb("fence")
DRILL = Verb("drill", starts=True, stops=True)
VERBS = {verb.name: verb for verb in (START, STOP, RESTART, PAUSE, RESUME, FENCE)}


@dataclass(frozen=True)
class ResolvedRequest:
    """An operator's request, with the parts that its target stands for.

    `groups`, `singles`: the groups and the single components that start or stop. `pause_targets`: what a pause or
    resume is recorded for.
    """

    verb: Verb
    target: str
    facts: Facts
    groups: Sequence[str] = ()
    singles: Sequence[str] = ()
    pause_targets: Sequence[str] = ()

    @property
    def is_node(self) -> bool:
        return _is_node_target(self.target, self.facts)

    @property
    def is_local(self) -> bool:
        return _is_local_target(self.target, self.facts)

    def list_started_nodes(self) -> tuple[str, ...]:
        """Return the nodes whose stop or drain a start or restart ends."""
        facts = self.facts
        if self.target == ALL_TARGETS:
            return facts.cluster_nodes
        if self.is_node:
            return (self.target,)
        groups = set(self.groups) & list_serving_groups(facts).keys()
        return (facts.node_name,) if self.is_local or groups & facts.groups.keys() else ()


def resolve_request(name: str, target: str, facts: Facts) -> ResolvedRequest:
    """Resolve the verb `name` and its target. Raises UsageError for an unknown target."""
    verb = VERBS[name]
    if verb is FENCE:
        _validate_fence(target, facts)
        return ResolvedRequest(verb, target, facts)
    _validate_target(verb, target, facts)
    if verb.pauses is None:
        return ResolvedRequest(verb, target, facts, *_find_parts(verb, target, facts))
    # `resume all` ends every pause.
    others = list_paused_targets(facts) if verb is RESUME and target == ALL_TARGETS else []
    pause_targets = list(dict.fromkeys([_replace_rank_by_group(target, facts), *others]))
    return ResolvedRequest(verb, target, facts, pause_targets=pause_targets)


def _find_parts(verb: Verb, target: str, facts: Facts) -> tuple[list[str], list[str]]:
    """Return the groups and the single components."""
    serving = list_serving_groups(facts)
    if _is_node_target(target, facts):
        return _select_affected([name for name in serving if target in serving[name]], target, facts), []
    if target == ALL_TARGETS:
        return list(serving), []
    if _is_local_target(target, facts):
        singles = [name for name, component in facts.components.items() if component.spec.group is None]
        own = [name for name in serving if name in facts.groups]
        return own if verb is RESTART else _select_affected(own, facts.node_name, facts), singles
    target = _replace_rank_by_group(target, facts)
    if target in facts.components:
        return [], [target]
    # The workers of the cache group start and stop one by one. Only a restart is for the whole group.
    return ([target], []) if target in serving or verb is RESTART else ([], list(facts.groups[target].members))


def _select_affected(groups: list[str], node: str, facts: Facts) -> list[str]:
    """Return the groups that the start or stop of a node affects: not those that serve without it."""
    return [name for name in groups if not serves_without(name, node, facts)]


def list_serving_groups(facts: Facts) -> dict[str, tuple[str, ...]]:
    """Return the groups of ranks in the whole cluster, with their nodes."""
    own = {group.name: group.nodes for group in facts.groups.values() if group.kind is GroupKind.SERVING}
    return own | {name: layout.nodes for name, layout in facts.group_layouts.items() if layout.rank_count}


def list_paused_targets(facts: Facts) -> list[str]:
    return [target for target, request in facts.operator_requests.items() if request.paused]


def _is_node_target(target: str, facts: Facts) -> bool:
    """Whether the target is a node. Groups and components with the same name take precedence."""
    return target in facts.cluster_nodes and target not in {*facts.groups, *facts.components}


def _is_local_target(target: str, facts: Facts) -> bool:
    """Whether the target is every component of this node. A node or group with the name `local` takes precedence."""
    return target == LOCAL_TARGETS and target not in {*facts.cluster_nodes, *list_serving_groups(facts)}


def get_component(name: str, facts: FactView) -> ComponentView:
    """Return a component of this node, or raise a UsageError that names the nodes which have it."""
    if name in facts.components:
        return facts.components[name]
    _reject_remote_component(name, facts)
    raise UsageError(f"no component {name!r} on this node; there are: {', '.join(facts.components)}")


def _replace_rank_by_group(target: str, facts: Facts) -> str:
    """Return the group if the target is a rank, because a rank starts, stops and pauses with its group."""
    component = facts.components.get(target)
    return (component.spec.group if component else None) or target


def _reject_remote_component(name: str, facts: FactView) -> None:
    if nodes := facts.names.component_nodes.get(name):
        raise UsageError(f"{name} runs on {', '.join(nodes)}, not on {facts.node_name}: run this command there")


def _validate_target(verb: Verb, target: str, facts: Facts) -> None:
    serving = list_serving_groups(facts)
    known = [ALL_TARGETS, *facts.groups, *serving, *facts.components]
    has_local = verb.pauses is None and _is_local_target(LOCAL_TARGETS, facts)
    known += [LOCAL_TARGETS] if has_local else []
    known += facts.cluster_nodes if verb.takes_node else ()
    known += list_paused_targets(facts) if verb is RESUME else ()
    if target in known:
        return
    if target == LOCAL_TARGETS or _is_node_target(target, facts):
        advice = f"run yrnode restart {LOCAL_TARGETS} on it" if has_local else f"{verb.name} {ALL_TARGETS}"
        groups = ", ".join(serving)
        raise UsageError(f"{verb.name} {target}: not possible for a whole node; {advice}, or name a group: {groups}")
    _reject_remote_component(target, facts)
    raise UsageError(f"no component or group {target!r}; there are: {', '.join(dict.fromkeys(known))}")


def _validate_fence(node: str, facts: Facts) -> None:
    # A group also waits for its former nodes, which the cluster file may no longer contain.
    former = {name for group in facts.groups.values() for name in group.record.nodes}
    if node not in former.union(facts.cluster_nodes):
        raise UsageError(f"no node {node!r} in the cluster; there are: {', '.join(facts.cluster_nodes)}")
    if node == facts.node_name:
        raise UsageError(f"fence {node}: this node is running; only a node that is powered off can be fenced")
    # Without etcd, the registrations are those from before the outage.
    if not facts.cluster_synced:
        raise RequestRejected(f"fence {node}: {_explain_missing_etcd(facts)}")
    if node in facts.cluster.nodes:
        advice = f"only a node that is powered off can be fenced; if it has just failed, retry in {LEASE_TTL_S} s"
        raise RequestRejected(f"fence {node}: its yrnode is running; {advice}")


def _explain_missing_etcd(facts: Facts) -> str:
    if facts.etcd_available:
        return "yrnode is still starting, or reading etcd again; retry in a few seconds"
    problem = "etcd is unavailable, and a fence is stored there"
    if lost := ", ".join(facts.etcd_search.lost_members):
        return f"{problem}; if {lost} will not rejoin, run: yrnode recover-etcd --confirm-off"
    return f"{problem}; retry when it is back; see yrnode status"
