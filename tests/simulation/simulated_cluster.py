"""Many simulated nodes and one etcd in simulated time, with the failures of their processes."""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.simulation import invariants
from tests.simulation.etcd import SimulatedEtcd
from tests.simulation.processes import COUPLED, ENGINE, GROUP, Process, get_group
from tests.simulation.simulated_node import SimulatedNode
from yrnode.model.action import Action, PublishPhase, PublishRequest, RemoveFence, SaveRecord, Write, WriteRecords
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import ok
from yrnode.model.cluster import PROTOCOL_VERSION, ClusterState
from yrnode.model.incident import Incident
from yrnode.policy.cluster import cluster_sync

HISTORY_LENGTH = 4000


def is_synced(node: SimulatedNode) -> bool:
    now = node.cluster.now
    return cluster_sync.is_cluster_synced(node.state.cluster, now, node.synced_at, now < node.lease_valid_until)


@dataclass
class SyncRules:
    """How a node decides whether its cluster state is up to date. Mutants replace these functions."""

    before_reconcile: Callable[[SimulatedNode], None] = lambda node: None
    is_synced: Callable[[SimulatedNode], bool] = is_synced
    compares_decisions: bool = False
    """Check invariant P, which doubles the time."""
    probes_often: bool = False


class SimulatedCluster:
    """All random values come from `seed`. `coupled`: with two serving groups that restart together."""

    def __init__(self, size: int, seed: int, rules: SyncRules | None = None, *, coupled: bool = False) -> None:
        self.node_names = tuple(f"n{i}" for i in range(size))
        self.groups = (GROUP, COUPLED) if coupled else (GROUP,)
        self.random = random.Random(seed)
        self.seed, self.rules = seed, rules or SyncRules()
        self.now = 0.0
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._event_count = 0
        self.history: deque[str] = deque(maxlen=HISTORY_LENGTH)
        self.etcd = SimulatedEtcd()
        self.protocol_version = PROTOCOL_VERSION
        self.removed_node = ""
        """A node that is no longer in the serving group of the cluster file."""
        self.nodes = {name: self._create_node(name) for name in self.node_names}
        self.process_count = 0
        self.failures: dict[tuple[str, int], str] = {}
        """By group and generation: the first real failure."""
        self.incidents: dict[str, Incident] = {}
        """By name: those whose culprit is final."""
        self.operators_interfere = False
        """An operator has requested something that stops ranks."""
        self.delayed_share = 0.0
        """The share of changes that watchers receive late."""
        self.lost_answer_share = 0.02
        self._is_notifying = False
        self.schedule(0.0, self._expire_leases)

    def _create_node(self, name: str) -> SimulatedNode:
        return SimulatedNode(self, name)

    def list_group_nodes(self, group: str) -> list[SimulatedNode]:
        """Return the nodes of a serving group."""
        return [node for node in self.nodes.values() if node.name != self.removed_node or group != GROUP]

    def list_coupled_groups(self, group: str) -> tuple[str, ...]:
        return tuple(other for other in self.groups if other != group)

    def is_given_up(self, node: str) -> bool:
        """Whether no start has to wait for the node's processes."""
        return node in self.etcd.state.fences

    def choose_group(self) -> str:
        return self.random.choice(self.groups) if len(self.groups) > 1 else GROUP

    # Time and history

    def draw(self, low: float, high: float) -> float:
        return self.random.uniform(low, high)

    def schedule(self, at: float, event: Callable[[], object]) -> None:
        self._event_count += 1
        heapq.heappush(self._events, (at, self._event_count, event))

    def run(self, until: float) -> None:
        while self._events and self._events[0][0] <= until:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = until

    def log(self, text: str) -> None:
        self.history.append(f"{self.now:9.3f}  {text}")

    def log_action(self, node: SimulatedNode, action: Action) -> None:
        if isinstance(action, PublishPhase):
            self.log(f"{node.name}: publishes {action.name} {action.report.phase.value} ({action.report.generation})")
            return
        text = f"{node.name}: {action.operation.value} {action.name}"
        if isinstance(action, SaveRecord | WriteRecords):
            text += f" {action.record.generation}/{action.record.state.value}"
        cause = action.record.cause if isinstance(action, SaveRecord) else getattr(action, "cause", None)
        self.log(f"{text}: {cause}" if cause else text)

    def fail(self, text: str) -> None:
        self.log(f"VIOLATION {text}")
        raise invariants.InvariantViolation(f"{text} (seed {self.seed}, {len(self.nodes)} nodes)", self.history)

    # etcd

    def notify_watchers(self) -> None:
        """Deliver the change to all watchers, soon or late. Several changes may arrive as one."""
        if not self._is_notifying:
            self._is_notifying = True
            self.schedule(self.now, self._notify_nodes)

    def _notify_nodes(self) -> None:
        self._is_notifying = False
        for node in self.nodes.values():
            if not node.daemon_up or self.draw(0.0, 1.0) < self.delayed_share:
                continue
            number = node.daemon_number
            self.schedule(self.now + self.draw(0.001, 0.03), lambda n=node, d=number: self._notify_node(n, d))

    def _notify_node(self, node: SimulatedNode, daemon_number: int) -> None:
        is_watching = node.can_reach_etcd() and not node.disconnected and self.now >= node.watch_stalled_until
        if daemon_number == node.daemon_number and node.daemon_up and is_watching:
            node.read_cluster_state()

    def _expire_leases(self) -> None:
        for node in self.nodes.values():
            if self.etcd.available and node.name in self.etcd.state.nodes and self.now >= node.lease_expires_at:
                self.log(f"lease of {node.name} expires")
                self.etcd.expire_lease(node.name)
                self.notify_watchers()
        self.schedule(self.now + 1.0, self._expire_leases)

    def commit(self, node: SimulatedNode, action: Write, known: ClusterState) -> bool:
        """Carry out a transaction that was built from the shared keys `known`. Return whether it succeeded."""
        invariants.check_protocol(self, node, action, known)
        committed = self._commit(node, action)
        if committed:
            self.notify_watchers()
        return committed

    def _commit(self, node: SimulatedNode, action: Write) -> bool:
        etcd = self.etcd
        if isinstance(action, PublishPhase):
            if self.now >= node.lease_valid_until or node.name not in etcd.state.nodes:
                return False
            etcd.write_phase_report(action.name, node.name, action.report)
            return True
        if not all(map(etcd.holds, action.conditions)):
            return False
        match action:
            case PublishRequest(target, request):
                etcd.write_request(target, request)
            case RemoveFence(name):
                etcd.remove_fence(name)
            case WriteRecords():
                self._write_records(action)
        return True

    def _write_records(self, action: WriteRecords) -> None:
        previous = self.etcd.state
        self.etcd.write_records(action.records)
        invariants.check_record(self, action, previous)
        incident = action.record.incident
        if incident is not None and incident.is_final:
            self.incidents.setdefault(incident.name, incident)
        if action.deletes_ring:
            self.etcd.ring.clear()

    # Processes

    def start_process(self, node: SimulatedNode, name: str) -> None:
        self.process_count += 1
        is_worker = name == "worker"
        generation = node.state.groups[get_group(name)].record.generation
        node.processes[name] = process = Process(generation, number=self.process_count)
        node.state.adopt_component(
            replace(node.state.components[name], instance=f"p{self.process_count}", pid=self.process_count)
        )
        if is_worker:
            self.schedule(self.now + self.draw(2.0, 7.0), lambda: self._finish_worker_start(node, process))
            return
        self.schedule(self.now + self.draw(1.0, 3.0), lambda: self._finish_rank_starts(get_group(name), generation))
        if node.next_start_stalls:
            node.next_start_stalls = False
            self.log(f"FAULT {node.name} {name} (generation {generation}) never becomes ready")
            self.failures.setdefault((get_group(name), generation), f"{node.name} stuck")
            process.state = "stuck"

    def _finish_worker_start(self, node: SimulatedNode, process: Process) -> None:
        if node.processes.get("worker") is not process or process.state != "starting":
            return
        if not self.etcd.available:
            self.schedule(self.now + 1.0, lambda: self._finish_worker_start(node, process))
            return
        process.state, process.ring = "serving", self.etcd.state.etcd_data_id
        self.etcd.ring[node.name] = process.ring
        node.record_result("worker", process, "gate", passed=True)

    def _finish_rank_starts(self, group: str, generation: int) -> None:
        """Ranks become ready together, when all of the same generation have started."""
        nodes = self.list_group_nodes(group)
        ranks = [node.processes.get(node.get_rank(group)) for node in nodes]
        if all(rank is not None and rank.generation == generation and rank.state == "starting" for rank in ranks):
            for node in nodes:
                process = node.processes[node.get_rank(group)]
                process.state = "serving"
                node.record_result(node.get_rank(group), process, "gate", passed=True)

    def run_checks(self, node: SimulatedNode) -> None:
        """A new daemon checks the processes that it has adopted."""
        for name, process in node.processes.items():
            if process.state == "serving":
                node.record_result(name, process, "gate", passed=True)
            elif process.state == "hung":
                node.record_result(name, process, "acts", passed=False)

    def end_process(self, node: SimulatedNode, name: str) -> None:
        process = node.processes.get(name)
        if process is None or process.state == "exited":
            return
        process.state = "exited"
        if name == "worker":
            self.etcd.ring.pop(node.name, None)
        else:
            self._fail_connected_ranks(node, get_group(name), process.generation)

    def _fail_connected_ranks(self, node: SimulatedNode, group: str, generation: int) -> None:
        """The other ranks exit or hang at their next request. The rank of a coupled group may do so, too."""
        for other in self.nodes.values():
            process = other.processes.get(other.get_rank(group))
            is_connected = process is not None and process.generation == generation and process.state == "serving"
            if other is not node and is_connected:
                self.schedule(
                    self.now + self.draw(0.5, 20.0), lambda o=other, p=process: self._fail_rank(o, group, p)
                )
        for coupled in self.list_coupled_groups(group):
            process = node.processes.get(node.get_rank(coupled))
            if process is not None and self.draw(0.0, 1.0) < 0.3:
                self.schedule(
                    self.now + self.draw(0.0, 2.0), lambda g=coupled, p=process: self._fail_rank(node, g, p)
                )

    def _fail_rank(self, node: SimulatedNode, group: str, process: Process) -> None:
        if node.processes.get(node.get_rank(group)) is not process or process.state != "serving":
            return
        if self.draw(0.0, 1.0) < 0.5:
            self.exit_process(node, node.get_rank(group), "at its next request")
        else:
            self.hang_rank(node, group)

    def exit_process(self, node: SimulatedNode, name: str, when: str = "") -> None:
        process = node.processes.get(name)
        if process is None or process.state == "exited":
            return
        self.log(f"FAULT {node.name} {name} (generation {process.generation}) exits {when}")
        self.failures.setdefault((get_group(name), process.generation), f"{node.name} {name} exited")
        self.end_process(node, name)
        cause = Cause(Reason.EXITED, f"exited {when}".strip(), "", name)
        node.update_component(node.daemon_number, name, exit_cause=cause, exited_at=self.now)

    def freeze_rank(self, node: SimulatedNode, group: str) -> None:
        """Unlike a rank that waits for another one, a frozen one is visible on its host."""
        rank = node.get_rank(group)
        if node.is_serving(group):
            instance, result = f"p{node.processes[rank].number}", ok("stopped", stopped_s=0.0)
            probe = self.now + self.draw(0.0, ENGINE.period_s)
            self.schedule(probe, lambda: node.state.record_result(rank, instance, ENGINE.name, result, probe))
            self.hang_rank(node, group)

    def hang_rank(self, node: SimulatedNode, group: str) -> None:
        rank = node.get_rank(group)
        process = node.processes.get(rank)
        if process is None or process.state != "serving":
            return
        self.log(f"FAULT {node.name} {rank} (generation {process.generation}) hangs")
        self.failures.setdefault((group, process.generation), f"{node.name} hung")
        process.state = "hung"
        self._fail_connected_ranks(node, group, process.generation)
        detection = self.now + self.draw(1.0, 20.0)
        self.schedule(detection, lambda: node.record_result(rank, process, "acts", passed=False))
