"""Withdraw a rollout during its drain if no other group serves any more. Its group then returns to the router."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from yrnode.model.action import Catch, PublishRequest
from yrnode.model.derived import derive_once
from yrnode.model.group import GroupState, Phase
from yrnode.model.limits import END
from yrnode.model.revision import RolloutRequest
from yrnode.model.snapshot import Snapshot
from yrnode.policy.cluster import operator_requests, writes
from yrnode.policy.cluster.protocol import describe_mismatch
from yrnode.policy.components.phase import describe_unready_nodes


def is_serving(name: str, snapshot: Snapshot) -> bool:
    """Whether all nodes of the group have reported that they are ready."""
    record = operator_requests.get_group_record(name, snapshot)
    layout = snapshot.group_layouts.get(name)
    if record is None or layout is None or record.state is not GroupState.RUNNING or record.recovery.is_active:
        return False
    # The cache also works without the workers that are stopped or fenced.
    reports = snapshot.cluster.phase_reports(name)
    stopped = {node for node, report in reports.items() if report.phase is Phase.STOPPED}
    excused = stopped | snapshot.cluster.fences.keys() if layout.is_cache else set(record.recovery.vacated_nodes)
    return not describe_unready_nodes(layout.node_set - excused, reports, record.generation)


def list_substitutes(groups: Collection[str], snapshot: Snapshot) -> list[str]:
    """Return the replicas that serve while these groups restart. There are none if one of them would have none."""
    leaving = set(groups)
    staying = _collect_staying_replicas(snapshot) - leaving
    layout = snapshot.router_layout
    pools = dict.fromkeys(layout.get_pool(name) for name in groups if name in layout.groups)
    found = [[name for name in pool if name in staying] for pool in pools]
    return [name for names in found for name in names] if all(found) else []


@derive_once
def _collect_staying_replicas(snapshot: Snapshot) -> frozenset[str]:
    restarts = operator_requests.find_requested_restarts(snapshot)
    leaving = {*restarts, *(name for restart in restarts.values() for name in restart.coupled_groups)}
    return frozenset(name for name in snapshot.router_layout.replicas if _keeps_serving(name, snapshot)) - leaving


def _keeps_serving(name: str, snapshot: Snapshot) -> bool:
    if not is_serving(name, snapshot) or operator_requests.is_stopped(name, snapshot):
        return False
    targets = (name, *snapshot.group_layouts[name].nodes)
    return not operator_requests.find_draining_targets(targets, snapshot.operator_requests)


def must_withdraw(name: str, rollout: RolloutRequest, snapshot: Snapshot) -> bool:
    return rollout.avoids_outage and not list_substitutes((name, *rollout.joined_groups), snapshot)


def decide_withdrawals(snapshot: Snapshot, catch: Catch) -> Iterator[PublishRequest]:
    if not snapshot.cluster_synced or not snapshot.records_restored or describe_mismatch(snapshot):
        return
    for name, rollout in operator_requests.find_requested_rollouts(snapshot).items():
        with catch(f"rollout of {name}"):
            yield from filter(None, [_decide_withdrawal(name, rollout, snapshot)])


def _decide_withdrawal(name: str, rollout: RolloutRequest, snapshot: Snapshot) -> PublishRequest | None:
    """The attempt is set back. Otherwise the next fault would roll out the revision."""
    request = snapshot.operator_requests[name]
    is_stored = request == snapshot.cluster.operator_requests.get(name) and name not in snapshot.pending_writes
    if name not in snapshot.groups or not is_stored or not must_withdraw(name, rollout, snapshot):
        return None
    withdrawn = replace(rollout, attempt=0, withdrawn="no other group serves any more")
    reason = f"rollout withdrawn: {withdrawn.withdrawn}"
    request = replace(request, seq=(request.seq + 1) % END, reason=reason, restart=None, rollout=withdrawn)
    return writes.publish_request(name, request, snapshot.cluster)
