"""The whole cluster as every node shows it: headline, incidents and problems. Status, page and metrics use it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from yrnode.explain.incidents import node_health
from yrnode.explain.incidents.groups import evaluate_cache, evaluate_group
from yrnode.explain.incidents.headline import Headline, ServingState, evaluate_headline, list_required_groups
from yrnode.explain.incidents.lost_machines import attribute_to_loss, merge_losses
from yrnode.explain.incidents.open_incidents import list_open_incidents
from yrnode.explain.incidents.parts import WORKING, Condition, HeadlinePart
from yrnode.explain.incidents.problems import list_problems, merge_host_problems
from yrnode.explain.incidents.routers import evaluate_routers
from yrnode.model.cause import Reason
from yrnode.model.facts import Connection
from yrnode.model.group import GroupKind
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import Affected, IncidentSummary, Problem
from yrnode.model.layout import CACHE_GROUP, ROUTER
from yrnode.model.message import Message, place_on_node
from yrnode.model.snapshot import Snapshot
from yrnode.model.terms import name_state
from yrnode.policy.published_health import list_routed_groups

START_GRACE_S = 30.0
"""While the cluster starts, etcd and other nodes are missing at first. For this long that is no problem."""
_EXPECTED_AT_START = (Reason.ETCD_UNAVAILABLE, Reason.DAEMON_ABSENT)


@dataclass(frozen=True)
class Overview:
    """The state of the whole cluster, as it is shown. `groups`: with the cache. `routers`: by node."""

    headline: Headline
    groups: Mapping[str, HeadlinePart]
    incidents: Sequence[IncidentSummary]
    problems: Sequence[Problem]
    routers: Mapping[str, HeadlinePart]

    def get_faults(self, group: str) -> Sequence[Problem]:
        """Return the problems that interrupt the group."""
        return self._faults.get(group, ())

    @cached_property
    def _faults(self) -> dict[str, list[Problem]]:
        return _index_faults(self.problems)


def build_overview(snapshot: Snapshot) -> Overview:
    health = node_health.collect_health(snapshot)
    incidents = list_open_incidents(snapshot)
    problems = list_problems(snapshot, health)
    by_target = {affected.name: summary for summary in incidents for affected in summary.affected}
    faults = _index_faults(problems)
    caches = {}
    groups = {}
    for name in {**snapshot.group_layouts, **snapshot.groups}:
        if name == CACHE_GROUP:
            caches[name] = evaluate_cache(name, snapshot, by_target.get(name))
        else:
            groups[name] = evaluate_group(name, snapshot, problems, faults.get(name, ()), by_target.get(name))
    routers = evaluate_routers(snapshot, health, groups, incidents, problems)
    problems += routers.problems
    groups |= routers.unrouted
    if snapshot.lost_machines:
        groups = {name: attribute_to_loss(part, Affected(name), snapshot) for name, part in groups.items()}
        incidents = merge_losses(incidents, snapshot)
    result = evaluate_headline({**groups, **routers.parts}, snapshot)
    if result.state is ServingState.STARTING and not incidents:
        problems = [problem for problem in problems if not _is_expected_at_start(problem, snapshot)]
    if incidents or any(absence.unreachable_groups for absence in snapshot.absent_nodes.values()):
        # Every other worker reports the one that has failed.
        problems = [p for p in problems if not (p.cause.reason is Reason.CHECK_WARNING and p.cause.is_symptom)]
    return Overview(result, caches | groups, incidents, merge_host_problems(problems), routers.by_node)


def _is_expected_at_start(problem: Problem, snapshot: Snapshot) -> bool:
    age_s = snapshot.now - snapshot.to_monotonic(problem.since)
    return problem.cause.reason in _EXPECTED_AT_START and age_s < START_GRACE_S


def _list_unusable_routers(overview: Overview, snapshot: Snapshot) -> dict[str, HeadlinePart]:
    """Return all routers, if none of them may serve."""
    parts = {}
    for node, part in overview.routers.items():
        is_silent = (
            part.condition is Condition.UNKNOWN and snapshot.router_connections.get(node) is Connection.NO_ANSWER
        )
        parts[place_on_node(ROUTER, node)] = HeadlinePart(Condition.UNREACHABLE) if is_silent else part
    return {} if any(part.condition in WORKING for part in parts.values()) else parts


def list_unserved_reasons(overview: Overview, snapshot: Snapshot) -> dict[str, str]:
    """Return by part why requests do not reach this node, or are not answered, even if its own components are ready.

    What is only unknown is no reason: an outage of etcd must not take serving nodes out of a load balancer.
    """
    layout = snapshot.router_layout
    names = [name for name, group in snapshot.groups.items() if group.kind is GroupKind.SERVING and group.should_run]
    is_routed = snapshot.node_name in layout.nodes or set(names) & set(layout.groups)
    working = [name for name in layout.groups if overview.groups[name].condition in WORKING]
    names += list_required_groups(overview.groups, layout.select_model(working)) if is_routed else ()
    # This node's router may reach a replica that another router does not.
    reached = set(list_routed_groups(snapshot) or ()) - snapshot.unreachable_since.keys()
    parts = {name: overview.groups[name] for name in names}
    parts = {name: part for name, part in parts.items() if not (part.is_unrouted and name in reached)}
    if is_routed:
        parts |= _list_unusable_routers(overview, snapshot)
    return {
        name: Message("{} is {}", "{} {}", name, name_state(part.condition))
        for name, part in parts.items()
        if part.condition not in WORKING
    }


def _index_faults(problems: Iterable[Problem]) -> dict[str, list[Problem]]:
    return group_pairs((problem.interrupts, problem) for problem in problems)
