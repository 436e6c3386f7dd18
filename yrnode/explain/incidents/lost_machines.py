"""A lost machine is one incident, from its last sign of life until its roles serve again.

No record can hold it, because a group may have no other node. So one node, the witness, opens and publishes it, and
the others copy it. Each node finds its end by itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from yrnode.explain.incidents.fault_reports import create_absence_report
from yrnode.explain.incidents.parts import Condition, HeadlinePart
from yrnode.explain.status.requests_in_flight import count_lost_requests
from yrnode.model.cause import Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.derived import derive_once
from yrnode.model.facts import Connection, NodeAbsence
from yrnode.model.group import GroupState, Phase
from yrnode.model.grouping import group_pairs
from yrnode.model.incident import Affected, Incident, IncidentSummary
from yrnode.model.layout import ETCD_COMPONENT, KEEPALIVED, ROUTER
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster.cluster_sync import LEASE_TTL_S
from yrnode.policy.cluster.node_groups import get_node_groups
from yrnode.policy.cluster.operator_requests import is_stopped
from yrnode.policy.components.routers import find_node_stop

WITNESS_TIMEOUT_S = 8.0
"""Then every node opens the incident by itself: the witness may have just started."""
LATE_S = 120.0
_SETTLED = (Condition.READY, Condition.STOPPED, Condition.DRAINING)

Parts = Mapping[str, HeadlinePart]


def find_witness(snapshot: Snapshot) -> str:
    """Return the node that opens the incident of a lost machine.

    A node with ranks is preferred, because it follows the requests in flight.
    """
    with_ranks = (node for layout in snapshot.group_layouts.values() if layout.rank_count for node in layout.nodes)
    present = snapshot.cluster.nodes.keys() - snapshot.lost_machines.keys()
    return next((node for node in (*with_ranks, *snapshot.cluster_nodes) if node in present), "")


def list_published_losses(snapshot: Snapshot) -> Iterator[IncidentSummary]:
    for node, registration in snapshot.cluster.nodes.items() if snapshot.cluster_synced else ():
        if registration.health.lost_machines and node != snapshot.node_name:
            yield from (loss for loss in registration.health.lost_machines if loss.affected)


def find_new_losses(
    last_seen: Mapping[str, NodeRegistration], incidents: Sequence[IncidentSummary], snapshot: Snapshot
) -> Iterator[IncidentSummary]:
    """Yield an incident for each machine that has been lost. A node that is not in `last_seen` may only be late."""
    absences = dict(snapshot.absent_nodes)
    if find_witness(snapshot) != snapshot.node_name:
        absences = {n: a for n, a in absences.items() if snapshot.now - a.unchanged_since >= WITNESS_TIMEOUT_S}
    # A machine that takes etcd with it never becomes absent. Of only two nodes, this one may be cut off instead.
    if not snapshot.etcd_available and len(snapshot.other_nodes) > 1:
        silent = NodeAbsence(snapshot.synced_at + LEASE_TTL_S, connection=Connection.NO_ANSWER)
        absences |= dict.fromkeys(snapshot.etcd_search.lost_members, silent)
    by_culprit = {s.incident.culprits[0].culprit: s.incident for s in reversed(incidents)}
    for node, absence in absences.items():
        if node in snapshot.lost_machines:
            continue
        is_down = absence.connection in (Connection.NO_ANSWER, Connection.REFUSED)
        is_down = is_down and (node in last_seen or snapshot.now - absence.since >= LATE_S)
        registration = last_seen.get(node, NodeRegistration(""))
        if is_down and (roles := _list_lost_roles(node, registration, absence, snapshot)):
            report = create_absence_report(node, absence, snapshot)
            # The machine may have outlived its daemon.
            began_at = snapshot.to_node_time(absence.unchanged_since) if absence.has_answered else report.at
            own = Incident(f"{node}/lost-{snapshot.cluster.store_version}", began_at, (report.cause,))
            first = by_culprit.get(report.cause.culprit, own)
            holds_address = registration.health.holds_router_address
            in_flight = count_lost_requests(roles, snapshot.to_monotonic(first.began_at), snapshot, holds_address)
            incident = Incident(first.name, first.began_at, (report.cause,), lost_node=node, in_flight=in_flight)
            yield IncidentSummary(incident, roles)


def _list_lost_roles(
    node: str, registration: NodeRegistration, absence: NodeAbsence, snapshot: Snapshot
) -> tuple[Affected, ...]:
    """Return the roles that were lost with a node.

    There are none after planned work, or if only the daemon may be gone.
    """
    groups = [name for name in get_node_groups(node, snapshot) if snapshot.group_layouts[name].rank_count]
    records = {name: snapshot.cluster.records[name].record for name in groups if name in snapshot.cluster.records}
    is_shut_down = any(
        r.cause.reason is Reason.SHUTDOWN and r.state is not GroupState.RUNNING for r in records.values()
    )
    is_shut_down = is_shut_down or node in snapshot.cluster.shutdowns
    if is_shut_down or node in snapshot.revisions.spares.machines or find_node_stop(node, snapshot):
        return ()
    serving = [name for name, record in records.items() if node in record.nodes and not is_stopped(name, snapshot)]
    if absence.connection is Connection.REFUSED:
        serving = [name for name in serving if name in absence.unreachable_groups and not absence.has_answered]
        # A rank that still loads also refuses connections.
        serving = [name for name in serving if not _is_starting(name, snapshot)]
        if not serving and snapshot.router_connections.get(node) is not Connection.REFUSED:
            return ()
    reported = registration.health.revisions.components.items()
    components = [name for name, report in reported if report.should_run and name != KEEPALIVED]
    return *map(Affected, serving), *(Affected(name, node) for name in components)


def _is_starting(group: str, snapshot: Snapshot) -> bool:
    record = snapshot.cluster.records[group].record
    phases = (report.phase for report in snapshot.cluster.phase_reports(group).values())
    return record.state is GroupState.RUNNING and (record.incident is not None or Phase.STARTING in phases)


def _is_part(other: IncidentSummary, loss: IncidentSummary, snapshot: Snapshot) -> bool:
    """Whether the machine or one of its single components is the culprit, or a lost role has failed since."""
    is_later = snapshot.to_monotonic(other.incident.began_at) >= snapshot.to_monotonic(loss.incident.began_at)
    return loss.incident.lost_node in _list_blamed_nodes(other) or (is_later and other.affected[0] in loss.affected)


def _list_blamed_nodes(summary: IncidentSummary) -> list[str]:
    return [cause.node for cause in summary.incident.culprits if "/" not in cause.component]


def find_successor(node: str, snapshot: Snapshot) -> str:
    """Return the node that has the roles of a lost one now, which is usually itself."""
    began_at = snapshot.to_monotonic(snapshot.lost_machines[node].incident.began_at)
    for step in snapshot.revisions.replacements.history:
        if step.old == node and snapshot.to_monotonic(step.at) >= began_at:
            node = step.new
    return node


def list_missing_roles(node: str, groups: Parts, routers: Parts, snapshot: Snapshot) -> tuple[Affected, ...]:
    """Return the roles of a lost node that do not serve again yet, and that no operator has stopped or removed."""
    roles = snapshot.lost_machines[node].affected
    # An etcd that returns still has the last reports of a node that has died with it.
    may_be_stale = node != snapshot.node_name and snapshot.now - snapshot.etcd_status_since < LEASE_TTL_S
    if may_be_stale or not snapshot.cluster_synced:
        return roles
    holder = find_successor(node, snapshot)
    if holder in snapshot.absent_nodes and snapshot.absent_nodes[holder].connection is Connection.ACCEPTED:
        # Without its daemon, all works again but the groups that have been stopped for it.
        stopped = {name for name, s in snapshot.cluster.records.items() if s.record.state is not GroupState.RUNNING}
        roles = tuple(role for role in roles if not role.node and role.name in stopped)
    return tuple(role for role in roles if not _is_restored(role, holder, groups, routers, snapshot))


def _is_restored(role: Affected, holder: str, groups: Parts, routers: Parts, snapshot: Snapshot) -> bool:
    if not role.node:
        stored = snapshot.cluster.records.get(role.name)
        part = groups.get(role.name)
        return part is None or (part.condition in _SETTLED and not (stored and stored.record.incident))
    if role.name == ROUTER:
        return holder not in routers or routers[holder].condition in _SETTLED
    if report := snapshot.cluster.get_component_report(holder, role.name):
        return report.state is ComponentState.READY or not report.should_run
    # A worker has no such report.
    is_worker = role.name != ETCD_COMPONENT and "/" not in role.name
    return is_worker or holder not in snapshot.names.component_nodes.get(role.name, ())


def attribute_to_loss(part: HeadlinePart, role: Affected, snapshot: Snapshot) -> HeadlinePart:
    """Attribute a part's condition to the lost machine that had its role, if there is one.

    What a lost machine has interrupted is interrupted since its last sign of life, also while it starts again.
    """
    loss = None if part.condition in _SETTLED else _index_lost_roles(snapshot).get(role)
    return part if loss is None else replace(part, since=snapshot.to_monotonic(loss.began_at), loss=loss)


@derive_once
def _index_lost_roles(snapshot: Snapshot) -> dict[Affected, Incident]:
    """Return the first loss of each role, also under the node that has the role now."""
    found: dict[Affected, Incident] = {}
    for node, loss in snapshot.lost_machines.items():
        holder = find_successor(node, snapshot)
        for role in loss.affected:
            found.setdefault(role, loss.incident)
            if role.node == node:
                found.setdefault(replace(role, node=holder), loss.incident)
    return found


def merge_losses(incidents: Sequence[IncidentSummary], snapshot: Snapshot) -> list[IncidentSummary]:
    """Put the lost machines first, each in place of the incidents that it has caused."""
    merged = []
    taken = {loss.incident.name for loss in snapshot.lost_machines.values()}
    remaining = dict(enumerate(incidents))
    # An incident can be a part only of a loss with which it shares its name, a blamed node or its role.
    positions = group_pairs(
        (key, position)
        for position, summary in remaining.items()
        for key in (summary.incident.name, *_list_blamed_nodes(summary), *summary.affected[:1])
    )
    for loss in snapshot.lost_machines.values():
        own = loss.incident
        found = {position for key in (own.name, own.lost_node, *loss.affected) for position in positions.get(key, ())}
        near = {position: remaining[position] for position in sorted(found) if position in remaining}
        same = [position for position, s in near.items() if s.incident.name == own.name]
        caused = [
            position for position, s in near.items() if s.incident.name not in taken and _is_part(s, loss, snapshot)
        ]
        parts = [remaining.pop(position) for position in (*same, *caused)]
        affected = dict.fromkeys(role for summary in (loss, *parts) for role in summary.affected)
        names = (name for summary in parts for name in (summary.incident.name, *summary.merged) if name != own.name)
        own = replace(own, typical_start_s=parts[0].incident.typical_start_s if parts else None)
        duration_s = snapshot.now - snapshot.to_monotonic(own.began_at)
        merged.append(IncidentSummary(own, tuple(affected), duration_s, tuple(names)))
    return [*merged, *remaining.values()]
