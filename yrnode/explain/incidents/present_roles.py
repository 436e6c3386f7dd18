"""The roles and failures of a running cluster, for `single_points.py`."""

from __future__ import annotations

from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.overview import Overview
from yrnode.explain.incidents.parts import WORKING
from yrnode.explain.status.single_points import SinglePoint, find_single_points
from yrnode.model.facts import Connection
from yrnode.model.layout import ETCD_COMPONENT, ROUTER
from yrnode.model.lifecycle import ComponentState
from yrnode.model.roles import Failures, Roles
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.ranks.cache_users import list_groups_without_breaker
from yrnode.policy.revisions.report import collect_revision_reports


def list_single_points(overview: Overview, snapshot: Snapshot) -> list[SinglePoint]:
    roles = collect_roles(snapshot)
    if overview.headline.state is ServingState.STARTING:
        return find_single_points(roles)
    return find_single_points(roles, _collect_failures(roles, overview, snapshot))


def collect_roles(snapshot: Snapshot) -> Roles:
    nodes = snapshot.names.component_nodes
    current = snapshot.revisions.rendered.get(snapshot.revisions.current)
    groups = {}
    for name, layout in snapshot.group_layouts.items():
        if not layout.is_cache:
            record = get_group_record(name, snapshot)
            groups[name] = record.recovery.list_remaining_nodes(layout.nodes) if record else layout.nodes
    return Roles(
        nodes=(snapshot.node_name, *snapshot.other_nodes),
        etcd=nodes.get(ETCD_COMPONENT, ()),
        router=snapshot.router_layout,
        groups=groups,
        services={name: nodes[name] for name in (current.needed_by if current else ()) if name in nodes},
        groups_without_breaker=tuple(list_groups_without_breaker(snapshot)),
    )


def _collect_failures(roles: Roles, overview: Overview, snapshot: Snapshot) -> Failures:
    """Return the groups and components that do not work now. What is only unknown counts as working."""
    reports = collect_revision_reports(snapshot)
    components = set()
    for name, nodes in {ETCD_COMPONENT: roles.etcd, ROUTER: roles.router.nodes, **roles.services}.items():
        for node in nodes:
            absence = snapshot.absent_nodes.get(node)
            report = reports[node].components.get(name) if node in reports else None
            is_lost = absence is not None and absence.connection in (Connection.NO_ANSWER, Connection.REFUSED)
            if is_lost or (report is not None and report.state is not ComponentState.READY):
                components.add((name, node))
    groups = frozenset(name for name, part in overview.groups.items() if part.condition not in WORKING)
    return Failures(groups, frozenset(components))
