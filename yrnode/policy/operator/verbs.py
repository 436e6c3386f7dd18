"""The verbs of operators, and the groups and components that the target of a request stands for.

A group, a node and `all` mean the same on every node. A component and `local` are those of this node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.group import GroupKind
from yrnode.model.snapshot import ComponentView, NodeView, Snapshot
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
    snapshot: Snapshot
    groups: Sequence[str] = ()
    singles: Sequence[str] = ()
    pause_targets: Sequence[str] = ()

    @property
    def is_node(self) -> bool:
        return _is_node_target(self.target, self.snapshot)

    @property
    def is_local(self) -> bool:
        return _is_local_target(self.target, self.snapshot)

    def list_started_nodes(self) -> tuple[str, ...]:
        """Return the nodes whose stop or drain a start or restart ends."""
        snapshot = self.snapshot
        if self.target == ALL_TARGETS:
            return snapshot.cluster_nodes
        if self.is_node:
            return (self.target,)
        groups = set(self.groups) & list_serving_groups(snapshot).keys()
        return (snapshot.node_name,) if self.is_local or groups & snapshot.groups.keys() else ()


def resolve_request(name: str, target: str, snapshot: Snapshot) -> ResolvedRequest:
    """Resolve the verb `name` and its target. Raises UsageError for an unknown target."""
    verb = VERBS[name]
    if verb is FENCE:
        _validate_fence(target, snapshot)
        return ResolvedRequest(verb, target, snapshot)
    _validate_target(verb, target, snapshot)
    if verb.pauses is None:
        return ResolvedRequest(verb, target, snapshot, *_find_parts(verb, target, snapshot))
    # `resume all` ends every pause.
    others = list_paused_targets(snapshot) if verb is RESUME and target == ALL_TARGETS else []
    pause_targets = list(dict.fromkeys([_replace_rank_by_group(target, snapshot), *others]))
    return ResolvedRequest(verb, target, snapshot, pause_targets=pause_targets)


def _find_parts(verb: Verb, target: str, snapshot: Snapshot) -> tuple[list[str], list[str]]:
    """Return the groups and the single components."""
    serving = list_serving_groups(snapshot)
    if _is_node_target(target, snapshot):
        return _select_affected([name for name in serving if target in serving[name]], target, snapshot), []
    if target == ALL_TARGETS:
        return list(serving), []
    if _is_local_target(target, snapshot):
        singles = [name for name, component in snapshot.components.items() if component.spec.group is None]
        own = [name for name in serving if name in snapshot.groups]
        return own if verb is RESTART else _select_affected(own, snapshot.node_name, snapshot), singles
    target = _replace_rank_by_group(target, snapshot)
    if target in snapshot.components:
        return [], [target]
    # The workers of the cache group start and stop one by one. Only a restart is for the whole group.
    return ([target], []) if target in serving or verb is RESTART else ([], list(snapshot.groups[target].members))


def _select_affected(groups: list[str], node: str, snapshot: Snapshot) -> list[str]:
    """Return the groups that the start or stop of a node affects: not those that serve without it."""
    return [name for name in groups if not serves_without(name, node, snapshot)]


def list_serving_groups(snapshot: Snapshot) -> dict[str, tuple[str, ...]]:
    """Return the groups of ranks in the whole cluster, with their nodes."""
    own = {group.name: group.nodes for group in snapshot.groups.values() if group.kind is GroupKind.SERVING}
    return own | {name: layout.nodes for name, layout in snapshot.group_layouts.items() if layout.rank_count}


def list_paused_targets(snapshot: Snapshot) -> list[str]:
    return [target for target, request in snapshot.operator_requests.items() if request.paused]


def _is_node_target(target: str, snapshot: Snapshot) -> bool:
    """Whether the target is a node. Groups and components with the same name take precedence."""
    return target in snapshot.cluster_nodes and target not in {*snapshot.groups, *snapshot.components}


def _is_local_target(target: str, snapshot: Snapshot) -> bool:
    """Whether the target is every component of this node. A node or group with the name `local` takes precedence."""
    return target == LOCAL_TARGETS and target not in {*snapshot.cluster_nodes, *list_serving_groups(snapshot)}


def get_component(name: str, snapshot: NodeView) -> ComponentView:
    """Return a component of this node, or raise a UsageError that names the nodes which have it."""
    if name in snapshot.components:
        return snapshot.components[name]
    _reject_remote_component(name, snapshot)
    raise UsageError(f"no component {name!r} on this node; there are: {', '.join(snapshot.components)}")


def _replace_rank_by_group(target: str, snapshot: Snapshot) -> str:
    """Return the group if the target is a rank, because a rank starts, stops and pauses with its group."""
    component = snapshot.components.get(target)
    return (component.spec.group if component else None) or target


def _reject_remote_component(name: str, snapshot: NodeView) -> None:
    if nodes := snapshot.names.component_nodes.get(name):
        raise UsageError(f"{name} runs on {', '.join(nodes)}, not on {snapshot.node_name}: run this command there")


def _validate_target(verb: Verb, target: str, snapshot: Snapshot) -> None:
    serving = list_serving_groups(snapshot)
    known = [ALL_TARGETS, *snapshot.groups, *serving, *snapshot.components]
    has_local = verb.pauses is None and _is_local_target(LOCAL_TARGETS, snapshot)
    known += [LOCAL_TARGETS] if has_local else []
    known += snapshot.cluster_nodes if verb.takes_node else ()
    known += list_paused_targets(snapshot) if verb is RESUME else ()
    if target in known:
        return
    if target == LOCAL_TARGETS or _is_node_target(target, snapshot):
        advice = f"run yrnode restart {LOCAL_TARGETS} on it" if has_local else f"{verb.name} {ALL_TARGETS}"
        groups = ", ".join(serving)
        raise UsageError(f"{verb.name} {target}: not possible for a whole node; {advice}, or name a group: {groups}")
    _reject_remote_component(target, snapshot)
    raise UsageError(f"no component or group {target!r}; there are: {', '.join(dict.fromkeys(known))}")


def _validate_fence(node: str, snapshot: Snapshot) -> None:
    # A group also waits for its former nodes, which the cluster file may no longer contain.
    former = {name for group in snapshot.groups.values() for name in group.record.nodes}
    if node not in former.union(snapshot.cluster_nodes):
        raise UsageError(f"no node {node!r} in the cluster; there are: {', '.join(snapshot.cluster_nodes)}")
    if node == snapshot.node_name:
        raise UsageError(f"fence {node}: this node is running; only a node that is powered off can be fenced")
    # Without etcd, the registrations are those from before the outage.
    if not snapshot.cluster_synced:
        raise RequestRejected(f"fence {node}: {_explain_missing_etcd(snapshot)}")
    if node in snapshot.cluster.nodes:
        advice = f"only a node that is powered off can be fenced; if it has just failed, retry in {LEASE_TTL_S} s"
        raise RequestRejected(f"fence {node}: its yrnode is running; {advice}")


def _explain_missing_etcd(snapshot: Snapshot) -> str:
    if snapshot.etcd_available:
        return "yrnode is still starting, or reading etcd again; retry in a few seconds"
    problem = "etcd is unavailable, and a fence is stored there"
    if lost := ", ".join(snapshot.etcd_search.lost_members):
        return f"{problem}; if {lost} will not rejoin, run: yrnode recover-etcd --confirm-off"
    return f"{problem}; retry when it is back; see yrnode status"
