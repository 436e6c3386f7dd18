"""What must hold while the cluster file changes, in addition to `tests/simulation/invariants.py`.

I: All members of a generation run the revision of its record, from a text with that hash.
J: `apply` stops no process, except the worker of a node that is no longer used.
K: Without a new rollout or start, a group never runs a revision again from which it has returned.
L: A rollout changes a group's revision at most twice: forward, and back. Nothing else changes it.
M: When faults stop, no applied revision has vanished, and the last rollout is done, has returned or was withdrawn.
   Every group serves, or names what the operator has to do.
N: No two processes on a node use the same port or device.
O: No rank starts while the cache may have blocks with its keys and another format.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tests.simulation.processes import CACHE, Process, get_group
from yrnode.model.action import Action
from yrnode.model.cluster import ClusterState
from yrnode.model.group import GroupRecord, GroupState
from yrnode.model.revision import Revision, RolloutRequest, get_number

if TYPE_CHECKING:
    from tests.simulation.revisions.cluster import RevisionCluster
    from tests.simulation.revisions.node import RevisionNode


@dataclass
class Permission:
    """What an operator's request for `target` still allows one of its groups."""

    target: str
    request: RolloutRequest
    forward: bool = True
    back: bool = True
    is_withdrawn: bool = False

    def covers(self, revision: str) -> bool:
        """A start takes the revision that is current when the group can start."""
        is_later = self.request.is_start and get_number(revision) >= get_number(self.request.revision)
        return not self.is_withdrawn and (is_later or revision == self.request.revision)


@dataclass
class Ledger:
    """What the operators have requested and what has run, independent of etcd and the nodes.

    `applied`: stored in etcd, and not reported as rejected. By group: `running`, the revision of its newest process.
    `returns`: groups with the revisions that they have returned from. `blocks`: the models and formats that ranks may
    have stored since `cache_generation` began. `keepers`: by group, the nodes that had its record once it served.
    """

    applied: set[Revision] = field(default_factory=set)
    permissions: dict[str, list[Permission]] = field(default_factory=lambda: defaultdict(list))
    running: dict[str, str] = field(default_factory=dict)
    returns: set[tuple[str, str]] = field(default_factory=set)
    keepers: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    lost_disk: str = ""
    is_etcd_restored: bool = False
    blocks: set[tuple[int, int]] = field(default_factory=set)
    cache_generation: int = 0

    def record_request(self, target: str, request: RolloutRequest) -> None:
        for group in (target, *request.joined_groups):
            self.permissions[group].append(Permission(target, request))

    def record_withdrawal(self, target: str, previous: ClusterState) -> None:
        """It has no effect if the group has restarted already."""
        stored = previous.operator_requests.get(target)
        if stored and stored.rollout and stored.rollout.attempt > previous.records[target].record.rollout.attempt:
            for permission in self.permissions[target]:
                permission.is_withdrawn |= permission.forward and permission.request is stored.rollout

    def forget_withdrawals(self) -> None:
        """etcd may lose one before any node has read it."""
        for permissions in self.permissions.values():
            for permission in permissions:
                permission.is_withdrawn = False


def check_started(cluster: RevisionCluster, node: RevisionNode, name: str) -> None:
    group, process = get_group(name), node.processes[name]
    record = node.state.groups[group].record
    others = {p.revision for p in cluster.list_processes(group).values() if p.generation == process.generation}
    if others != {record.rollout.revision}:
        cluster.fail(f"I: {group} runs {sorted(others)}, but its record on {node.name} has {record.rollout.revision}")
    devices = [
        cluster.get_file(other.revision).groups[get_group(component)].device
        for component, other in node.processes.items()
        if other.state != "exited"
    ]
    if len(set(devices)) < len(devices):
        cluster.fail(f"N: {name} starts on a device that is in use")
    _check_blocks(cluster, node, group, process)
    present = [other.name for other in cluster.nodes.values() if other.daemon_up]
    if cluster.ledger.is_etcd_restored and present == [cluster.ledger.lost_disk]:
        # Every newer copy of the record is out of reach.
        return
    if cluster.ledger.running.setdefault(group, process.revision) != process.revision:
        _check_change(cluster, group, record)
        cluster.ledger.running[group] = process.revision


def _check_blocks(cluster: RevisionCluster, node: RevisionNode, group: str, process: Process) -> None:
    ledger, file = cluster.ledger, cluster.get_file(process.revision)
    if group == CACHE:
        if process.generation != ledger.cache_generation:
            ledger.blocks, ledger.cache_generation = set(), process.generation
        # The ranks of its node reconnect to it.
        ranks = (rank for name, rank in node.processes.items() if name != "worker" and rank.state != "exited")
        ledger.blocks |= {(f.model, f.block_format) for f in (cluster.get_file(rank.revision) for rank in ranks)}
    if group != CACHE and file.has_cache:
        ledger.blocks.add((file.model, file.block_format))
        if len(formats := [found for model, found in ledger.blocks if model == file.model]) > 1:
            cluster.fail(f"O: {group} starts while the cache has the formats {sorted(formats)} of its model")


def _check_change(cluster: RevisionCluster, group: str, record: GroupRecord) -> None:
    ledger, state = cluster.ledger, record.rollout
    for permission in ledger.permissions[group]:
        if state.returned_from and permission.back and permission.covers(state.returned_from):
            permission.forward = permission.back = False
            ledger.returns.add((group, state.returned_from))
            return
        if not state.returned_from and permission.forward and permission.covers(state.revision):
            permission.forward = False
            return
    former_nodes = cluster.get_file(ledger.running[group]).groups[group].nodes
    replaced = {step.old for step in cluster.etcd.state.replacements.history}
    keepers = ledger.keepers[group]
    has_lost_disks = former_nodes == (ledger.lost_disk,) or (keepers and keepers <= replaced)
    if has_lost_disks and cluster.etcd.data_count > 1 and not state.good:
        # Both copies of the record are lost, so the group begins as a new one.
        return
    if (group, state.revision) in ledger.returns:
        cluster.fail(f"K: {group} runs {state.revision} again, from which it has returned")
    cluster.fail(f"L: {group} changes from {ledger.running[group]} to {state.revision} without a request")


def check_installed(cluster: RevisionCluster, node: RevisionNode) -> None:
    """A process is supervised with the revision that it was started from."""
    for name, process in node.processes.items():
        view = node.state.components.get(name)
        if process.state != "exited" and (view is None or view.spec.argv != (process.revision,)):
            cluster.fail(f"I: {name} on {node.name} runs {process.revision}, but has {view and view.spec.argv}")


def record_keeper(cluster: RevisionCluster, node: RevisionNode) -> None:
    for name, group in node.state.groups.items():
        if group.record.rollout.good:
            cluster.ledger.keepers[name].add(node.name)


def check_stop(cluster: RevisionCluster, node: RevisionNode, action: Action) -> None:
    group, process = get_group(action.name), node.processes.get(action.name)
    if process is None or process.state == "exited" or cluster.operators_interfere:
        return
    if group == CACHE and node.name not in _list_cache_nodes(
        cluster, node.state.revisions.current, node.state.cluster
    ):
        return
    has_lost_ring = group == CACHE and cluster.etcd.data_count > 1
    if process.state == "serving" and (group, process.generation) not in cluster.failures and not has_lost_ring:
        cluster.fail(f"J: {node.name} stops {action.name} without a failure or a request: {action.cause}")


def _list_cache_nodes(cluster: RevisionCluster, current: str, state: ClusterState) -> set[str]:
    """The nodes of the current revision, and those of the groups that still run an earlier one."""
    file = cluster.get_file(current)
    running = {name: stored.record.rollout.revision for name, stored in state.records.items() if name != CACHE}
    groups = (name for name in running if name in file.groups or cluster.list_processes(name))
    return set(file.nodes).union(*(cluster.get_file(running[name]).groups[name].nodes for name in groups))


def _list_routed_nodes(cluster: RevisionCluster) -> set[str]:
    """A removed group keeps its workers until the router's rollout, which the simulation does not have."""
    records = cluster.etcd.state.records
    return {
        name
        for name, node in cluster.nodes.items()
        for group in records.keys() & node.state.router_layout.groups
        if name in cluster.get_file(records[group].record.rollout.revision).groups[group].nodes
    }


def find_unfinished_work(cluster: RevisionCluster) -> str:
    """Return why the cluster must not stay as it is, or an empty string."""
    state, ledger = cluster.etcd.state, cluster.ledger
    current = state.current_revision.id if state.current_revision else ""
    for revision in ledger.applied:
        if revision.number > get_number(current) and revision.applied_by != ledger.lost_disk:
            return f"the applied revision {revision.id} has vanished"
    for node in cluster.nodes.values():
        if not node.daemon_up or not node.state.cluster_synced or node.state.revisions.current != current:
            return f"{node.name} does not follow {current}"
        if node.state.operator_requests != state.operator_requests:
            return f"{node.name} has other requests than etcd"
    for group in (CACHE, *cluster.groups) if cluster.file.has_cache else cluster.groups:
        if problem := _describe_group(cluster, group, current):
            reports = {n: (r.generation, r.phase.value, r.detail) for n, r in state.phase_reports(group).items()}
            return f"{group} {problem}: {reports}"
    return ""


def _describe_group(cluster: RevisionCluster, group: str, current: str) -> str:
    state, processes = cluster.etcd.state, cluster.list_processes(group)
    is_removed = group not in cluster.get_file(current).groups
    if is_removed and not processes:
        return ""
    if group not in state.records:
        return "has no record"
    record, request = state.records[group].record, state.operator_requests.get(group)
    if request is not None and request.rollout is not None and request.rollout.attempt > record.rollout.attempt:
        return "does not begin its rollout"
    if request is not None and not request.should_run:
        return "does not stop" if processes else ""
    wanted = cluster.get_file(record.rollout.revision).groups[group]
    if wanted.is_faulty:
        return "" if _cannot_return(cluster, group, record) else "does not return"
    if record.state is GroupState.STOPPING:
        return "" if _waits_for_operator(cluster, group) else "does not start"
    found = {node: (process.state, process.revision) for node, process in processes.items()}
    cache_nodes = _list_cache_nodes(cluster, current, state) | _list_routed_nodes(cluster)
    nodes = cache_nodes if group == CACHE else wanted.nodes
    return "" if found == dict.fromkeys(nodes, ("serving", record.rollout.revision)) else "does not serve"


def _cannot_return(cluster: RevisionCluster, group: str, record: GroupRecord) -> bool:
    """Whether the good revision conflicts with a group that cannot return with it."""
    if not record.rollout.may_return or _waits_for_operator(cluster, group):
        return True
    state, good = cluster.etcd.state, cluster.get_file(record.rollout.good)
    own = good.groups[group]
    for name in state.records.keys() - {group, CACHE} if group != CACHE else ():
        rollout, request = state.records[name].record.rollout, state.operator_requests.get(name)
        # A group that another rollout has changed keeps its revision.
        returns_too = rollout.good and rollout.revision == record.rollout.revision
        file = cluster.get_file(rollout.good if returns_too else rollout.revision)
        other = file.groups[name]
        shares_device = own.device == other.device and not set(own.nodes).isdisjoint(other.nodes)
        shares_keys = file.has_cache and file.model == good.model
        conflicts = shares_device or (shares_keys and file.block_format != good.block_format)
        if conflicts and (request is None or request.should_run):
            return True
    return False


def _list_wanted_blocks(cluster: RevisionCluster, group: str) -> set[tuple[int, int]]:
    file = cluster.get_file(cluster.etcd.state.records[group].record.rollout.revision)
    return {(file.model, file.block_format)}


def _waits_for_operator(cluster: RevisionCluster, group: str) -> bool:
    """Whether a node names a group that really has the device, or really has other blocks or no worker."""
    state = cluster.etcd.state
    for node, report in state.phase_reports(group).items():
        if any(f"used by {g}" in report.detail and node in cluster.list_processes(g) for g in cluster.groups):
            return True
        if "the same keys" in report.detail and len(cluster.ledger.blocks | _list_wanted_blocks(cluster, group)) > 1:
            return True
        if "worker" in report.detail and group != CACHE:
            workers = cluster.get_file(state.records[CACHE].record.rollout.revision).groups[CACHE]
            if workers.is_faulty:
                return True
    return False
