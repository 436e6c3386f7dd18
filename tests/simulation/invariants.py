"""What must hold in every simulation. The text of a violation begins with its letter.

A: No process starts beside a running one of the same component, and no rank while an earlier generation runs.
B: A group restarts only after a failure, and coupled groups restart once.
D: No worker builds a second ring, and the ring's keys are not deleted while a worker runs.
E: A serving group is not stopped without a reason, and no node returns to an older group record.
F: The latest operator request counts, and nothing restarts during a pause.
G: Every group comes to rest, none is given up, and no incident stays open while its group serves.
H: Nothing shared is written while nodes run different protocol versions.
I to N: See `revisions/invariants.py`.
O: The culprit is the component or node that was hit. It is counted in `test_culprits.py`.
P: Without the culprits and the reports of faults, every decision is the same.
Q to T: See `recovery/cluster.py`.
U to X: See `spares/invariants.py`.
Y: See `test_only_exits.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.simulation.processes import CACHE, get_group
from yrnode.model.action import AcceptRequest, Action, PublishPhase, SaveRecord, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import ClusterState
from yrnode.model.facts import ComponentView
from yrnode.model.group import GroupOperation, GroupRecord, GroupState, Phase
from yrnode.model.incident import Incident, NodeTime
from yrnode.model.snapshot import Snapshot
from yrnode.node.decisions import decide_actions

if TYPE_CHECKING:
    from tests.simulation.simulated_cluster import SimulatedCluster
    from tests.simulation.simulated_node import SimulatedNode


class InvariantViolation(AssertionError):
    """`history`: what happened before."""

    def __init__(self, text: str, history: Iterable[str]) -> None:
        super().__init__(text)
        self.history = tuple(history)


def check_start(cluster: SimulatedCluster, node: SimulatedNode, component: ComponentView) -> None:
    if component.name in node.processes and node.processes[component.name].state != "exited":
        cluster.fail(f"A: {component.name} starts beside a running process on {node.name}")
    if component.name == "worker":
        _check_ring(cluster, node)
        return
    group = get_group(component.name)
    generation = node.state.groups[group].record.generation
    for other in cluster.nodes.values():
        process = other.processes.get(other.get_rank(group))
        is_fenced = cluster.is_given_up(other.name)
        if process is not None and process.state != "exited" and process.generation < generation and not is_fenced:
            text = f"{node.name} starts generation {generation} while {other.name} runs {process.generation}"
            cluster.fail(f"A: {text}")


def _check_ring(cluster: SimulatedCluster, node: SimulatedNode) -> None:
    data_id, record = cluster.etcd.state.etcd_data_id, node.state.groups[CACHE].record
    workers = {other.name: other.processes.get("worker") for other in cluster.nodes.values()}
    old = [
        name for name, worker in workers.items() if worker and worker.state == "serving" and worker.ring != data_id
    ]
    is_first = not any(name != node.name for name in cluster.etcd.ring)
    if old and is_first and record.etcd_data_id != data_id and cluster.etcd.available:
        cluster.fail(f"D: the worker of {node.name} starts a second ring beside {', '.join(old)}")


def check_stop(cluster: SimulatedCluster, node: SimulatedNode, component: ComponentView, cause: Cause) -> None:
    process, group = node.processes.get(component.name), get_group(component.name)
    if component.name == "worker" or process is None or process.state != "serving" or cluster.operators_interfere:
        return
    is_serving = all(other.is_serving(group) for other in cluster.list_group_nodes(group))
    if is_serving and (group, process.generation) not in cluster.failures:
        cluster.fail(f"E: {node.name} stops a rank of a serving group: {cause}")


def check_saved_value(cluster: SimulatedCluster, node: SimulatedNode, action: Action) -> None:
    """A node keeps what it knows, even if etcd has lost it."""
    if isinstance(action, SaveRecord) and action.record.order < node.state.groups[action.name].record.order:
        cluster.fail(f"E: {node.name} returns {action.name} to generation {action.record.generation}")
    known = node.state.operator_requests.get(action.name)
    if isinstance(action, AcceptRequest) and known is not None and action.request.seq < known.seq:
        cluster.fail(f"F: {node.name} forgets a later request for {action.name}")


def check_protocol(cluster: SimulatedCluster, node: SimulatedNode, action: Action, known: ClusterState) -> None:
    versions = {name: other.protocol_version for name, other in known.nodes.items() if name != node.name}
    # The version of the daemon that sent the transaction. The node may have been upgraded since.
    different = [name for name, version in versions.items() if version != node.state.protocol_version]
    if different and action.operation is not GroupOperation.PUBLISH_PHASE:
        cluster.fail(f"H: {action.operation.value} of {action.name} beside {', '.join(different)}")


def check_record(cluster: SimulatedCluster, action: WriteRecords, previous: ClusterState) -> None:
    """`previous`: the shared keys before the record was written."""
    operation = action.operation
    record = action.record
    if operation not in (GroupOperation.START, GroupOperation.RESTART, GroupOperation.FAIL):
        return
    for group in action.records:
        requests = cluster.etcd.state.operator_requests
        if any(request.paused for target, request in requests.items() if target in ("all", group)):
            cluster.fail(f"F: {operation.value} of {group} while paused")
    written = action.records
    changes_revision = any(new.rollout != previous.records[name].record.rollout for name, new in written.items())
    for group, coupled in action.coupled_records.items():
        old = previous.records[group].record
        is_next = coupled.generation == old.generation + 1 and coupled.failures == old.failures
        if (old.state is not GroupState.RUNNING or not is_next) and not changes_revision:
            text = f"{group} from {old.generation}/{old.state.value} to {coupled.generation}"
            cluster.fail(f"B: {action.name} restarts {text}")
        cluster.failures.setdefault((group, old.generation), f"restarts with {action.name}")
    if operation is GroupOperation.START:
        if action.name == CACHE:
            _check_deleted_ring(cluster)
        return
    is_known_failure = (action.name, record.generation - 1) in cluster.failures
    is_late = record.cause.reason is Reason.START_TIMEOUT and cluster.failures
    is_excused = is_late or record.cause.reason in (Reason.ETCD_DATA_LOST, Reason.RING_LOST)
    if record.cause.is_failure and not is_known_failure and not is_excused:
        cluster.fail(f"B: {action.name} restarts as {record.generation} without a failure: {record.cause}")


def _check_deleted_ring(cluster: SimulatedCluster) -> None:
    running = [
        node.name
        for node in cluster.nodes.values()
        if (worker := node.processes.get("worker"))
        and worker.state != "exited"
        and node.host_up
        and not cluster.is_given_up(node.name)
    ]
    if running:
        cluster.fail(f"D: the datasystem's keys are deleted while workers run on {', '.join(running)}")


def check_decisions(cluster: SimulatedCluster, snapshot: Snapshot, actions: list[Action]) -> None:
    bare = _remove_reports(snapshot)
    found, expected = (_list_decisions(a, bare) for a in (actions, decide_actions(bare)))
    if found != expected:
        cluster.fail(f"P: {snapshot.node_name} decides {found}, but without reports {expected}")


def _remove_culprits(record: GroupRecord) -> GroupRecord:
    if record.incident is None:
        return record
    blank = Incident(record.incident.name, NodeTime(), (Cause(Reason.EXITED, ""),), is_final=record.incident.is_final)
    return replace(record, incident=blank)


def _remove_reports(snapshot: Snapshot) -> Snapshot:
    cluster = snapshot.cluster
    records = {name: replace(s, record=_remove_culprits(s.record)) for name, s in cluster.records.items()}
    reports = {
        group: {node: replace(report, ended=()) if report.ended else report for node, report in by_node.items()}
        for group, by_node in cluster.reports_by_group.items()
    }
    return replace(
        snapshot,
        cluster=replace(cluster, records=records, reports_by_group=reports),
        groups={name: replace(g, ended=(), record=_remove_culprits(g.record)) for name, g in snapshot.groups.items()},
        components={
            name: replace(c, last_fault=None) if c.last_fault else c for name, c in snapshot.components.items()
        },
    )


def _list_decisions(actions: list[Action], bare: Snapshot) -> list[Action]:
    """Return the actions without culprits and reports, and without those that pass on nothing else."""
    decisions = []
    for action in actions:
        match action:
            case PublishPhase(name, report):
                report = replace(report, ended=())
                if report != bare.cluster.phase_reports(name).get(bare.node_name):
                    decisions.append(PublishPhase(name, report))
            case SaveRecord(name, record):
                decisions.append(SaveRecord(name, _remove_culprits(record)))
            case WriteRecords():
                coupled = {name: _remove_culprits(other) for name, other in action.coupled_records.items()}
                decisions.append(replace(action, record=_remove_culprits(action.record), coupled_records=coupled))
            case _:
                decisions.append(action)
    return decisions


def get_final_state(cluster: SimulatedCluster, group: str) -> str:
    """Return the state in which the group may remain, or an empty string if it must change."""
    stored = cluster.etcd.state.records.get(group)
    if stored is None:
        return ""
    if stored.record.state is GroupState.FAILED:
        cluster.fail(f"G: {group} is given up: {stored.record.cause}")
    if stored.record.state is GroupState.RUNNING:
        nodes = list(cluster.nodes.values()) if group == CACHE else cluster.list_group_nodes(group)
        nodes = [node for node in nodes if node.name not in stored.record.recovery.vacated_nodes]
        processes = [node.processes.get("worker" if group == CACHE else node.get_rank(group)) for node in nodes]
        is_serving = all(process and process.state == "serving" for process in processes)
        return "serving" if is_serving and stored.record.incident is None else ""
    if not all(node.daemon_up for node in cluster.nodes.values()):
        return "waiting for an absent node"
    reports = cluster.etcd.state.phase_reports(group).values()
    return "stopped" if any(report.phase is Phase.STOPPED for report in reports) else ""
