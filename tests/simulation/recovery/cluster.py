"""A simulated cluster whose group has fault tolerance. Invariants A to H hold in it, and these:

Q: One request ID has one instruction, and `scale_down` goes only to engines that have it.
R: A rank that works and can be reached is never given up.
S: A recovery is complete only if the engines have answered a request since it began.
T: No remaining node that can write to etcd lets a recovery exceed its time limit.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.simulation.faults import FaultInjection
from tests.simulation.processes import GROUP
from tests.simulation.recovery.engines import SimulatedEngines
from tests.simulation.simulated_cluster import SimulatedCluster
from tests.simulation.simulated_node import SimulatedNode
from yrnode.model.action import Write
from yrnode.model.check_result import fail, ok
from yrnode.model.cluster import ClusterState
from yrnode.model.engine_recovery import EnginePoll, EngineRecovery, EngineState
from yrnode.model.facts import GroupView
from yrnode.model.group import GroupOperation, GroupRecord
from yrnode.model.snapshot import Snapshot
from yrnode.node.state import NodeState
from yrnode.policy.cluster import operator_requests, protocol
from yrnode.policy.ranks import engine_recovery
from yrnode.programs.vllm.client.fault_tolerance import build_instruction

POLL_PERIOD_S = 1.0
LIMIT_MARGIN_S = 20.0
"""A simulated node may reconcile only every 15 s."""


class TolerantNode(SimulatedNode):
    cluster: TolerantCluster
    _waiting: tuple[object, float] = (None, 0.0)
    """A recovery, and since when this node could have ended it."""

    def _create_state(self) -> NodeState:
        state, ranks = super()._create_state(), {f"rank/{GROUP}/{name}": name for name in self.cluster.node_names}
        state.group_layouts = {
            **state.group_layouts,
            GROUP: replace(state.group_layouts[GROUP], tolerant_ranks=ranks),
        }
        return state

    def poll_engines(self) -> None:
        """Does what `EngineMonitor` does. Instructions arrive after a delay, and may arrive twice."""
        cluster, group = self.cluster, self.state.groups[GROUP]
        snapshot, engines = self.state.create_snapshot(cluster.now), cluster.get_engines(group.record.generation)
        self._check_time_limit(group, snapshot)
        ranks, previous = list(engine_recovery.get_tolerant_ranks(group, snapshot)), snapshot.engine_polls.get(GROUP)
        statuses = {
            rank: engines.read_status(ranks.index(rank)) if self._can_reach(rank) else None
            for rank in engine_recovery.list_polled_ranks(group, snapshot)
        }
        healthy, completion = [s is not None and s.state is EngineState.HEALTHY for s in statuses.values()], None
        if (
            engine_recovery.is_orchestrator(group, snapshot)
            and any(healthy)
            and previous
            and previous.statuses == statuses
        ):
            completion = ok("1 token") if engines.serve_request() else fail("HTTP 503")
        poll = EnginePoll(group.record.order, statuses, cluster.can_scale_down, completion, 29000)
        poll = replace(poll, keeps_request_id=cluster.can_scale_down)
        if poll != previous:
            self.state.engine_polls = {GROUP: poll}
            self.wake()
        elif group.record.recovery.is_active:
            for rank in engine_recovery.list_recipients(group, snapshot):
                cluster.send_instruction(
                    engines, ranks.index(rank), build_instruction(group.record.recovery, ranks, "")
                )

    def _can_reach(self, rank: str) -> bool:
        other = self.cluster.nodes[rank.rpartition("/")[2]]
        return other is self or self.cluster.now >= max(self.cut_until, other.cut_until)

    def _check_time_limit(self, group: GroupView, snapshot: Snapshot) -> None:
        recovery, now = group.record.recovery, self.cluster.now
        can_write = snapshot.cluster_synced and snapshot.records_restored and self.can_reach_etcd()
        is_held = operator_requests.is_paused(GROUP, snapshot) or protocol.find_incompatible_nodes(snapshot)
        key = self.daemon_number, snapshot.etcd_status_since, group.record.generation, recovery.count
        if (
            not recovery.is_active
            or not can_write
            or is_held
            or self.name in recovery.vacated_nodes
            or key != self._waiting[0]
        ):
            self._waiting = key, now
        elif now - self._waiting[1] > snapshot.settings.recovery_timeout_s + LIMIT_MARGIN_S:
            self.cluster.fail(f"T: {self.name} still waits for {recovery}")


class TolerantCluster(SimulatedCluster):
    """`can_scale_down`: as in vLLM 0.34 and later. `completed`: the instructions of the complete recoveries."""

    nodes: dict[str, TolerantNode]

    def __init__(self, size: int, seed: int, *, can_scale_down: bool = True) -> None:
        super().__init__(size, seed)
        self.can_scale_down = can_scale_down
        self.completed: list[str] = []
        self._engines: dict[int, SimulatedEngines] = {}
        self._instructions: dict[str, object] = {}
        self._began_at: dict[tuple[int, int], float] = {}
        self.schedule(0.0, self._poll_engines)

    def _create_node(self, name: str) -> TolerantNode:
        return TolerantNode(self, name)

    @property
    def record(self) -> GroupRecord:
        return max((node.state.groups[GROUP].record for node in self.nodes.values()), key=lambda r: r.order)

    def get_engines(self, generation: int) -> SimulatedEngines:
        if generation not in self._engines:
            self._engines[generation] = SimulatedEngines(self, generation)
        return self._engines[generation]

    def _poll_engines(self) -> None:
        for node in self.nodes.values():
            if node.daemon_up:
                node.poll_engines()
        self.schedule(self.now + POLL_PERIOD_S, self._poll_engines)

    def _fail_connected_ranks(self, node: SimulatedNode, group: str, generation: int) -> None:
        """The other ranks wait for an instruction from their next request on, if there is one."""
        if self.draw(0.0, 1.0) < 0.5:
            self.schedule(self.now + self.draw(0.0, 5.0), self.get_engines(generation).serve_request)

    def send_instruction(self, engines: SimulatedEngines, rank: int, body: dict[str, Any]) -> None:
        is_supported = self.can_scale_down or body["instruction"] == "retry"
        if self._instructions.setdefault(body["request_id"], body) != body or not is_supported:
            self.fail(f"Q: rank {rank} gets {body}")
        self.schedule(self.now + self.draw(0.001, 0.5), lambda: engines.apply_instruction(rank, body))

    def commit(self, node: SimulatedNode, action: Write, known: ClusterState) -> bool:
        is_committed = super().commit(node, action, known)
        if is_committed and action.operation is GroupOperation.RECOVER:
            self._check_step(known.records[GROUP].record.recovery, action.record)
        return is_committed

    def _check_step(self, old: EngineRecovery, record: GroupRecord) -> None:
        new, engines = record.recovery, self.get_engines(record.generation)
        for rank in new.lost_ranks.keys() - old.lost_ranks.keys():
            node = self.nodes[rank.rpartition("/")[2]]
            if node.is_serving(GROUP) and self.now > node.cut_until + 2 * POLL_PERIOD_S:
                self.fail(f"R: {rank} is given up: {new.cause}")
        began_at = self._began_at.setdefault((record.generation, new.count), self.now)
        if not new.is_active:
            self.completed.append(old.instruction)
            if engines.working_at < began_at:
                self.fail(f"S: {old.instruction} counts as complete, but no request was answered")


class EngineFaults(FaultInjection):
    _cluster: TolerantCluster

    def engines_raise(self, node: SimulatedNode) -> None:
        """As after a short fault of the link to the node's devices."""
        cluster, generation = self._cluster, self._cluster.record.generation
        if cluster.get_engines(generation).is_running(rank := cluster.node_names.index(node.name)):
            cluster.failures.setdefault((GROUP, generation), "exception")
            cluster.get_engines(generation).raise_exception(frozenset([rank] if cluster.can_scale_down else []))

    def recovery_fails(self, node: SimulatedNode) -> None:
        engines = self._cluster.get_engines(self._cluster.record.generation)
        engines.outcome = self._cluster.random.choice(["failure", "nothing", "no tokens"])
        self._cluster.random.choice([self.engines_raise, self.rank_exits])(node)

    def recovery_is_disturbed(self, node: SimulatedNode) -> None:
        """Any other fault follows while the group recovers."""
        self._cluster.random.choice([self.engines_raise, self.rank_exits])(node)
        kind = self._cluster.random.choice([kind for kind in self._kinds if kind != "recovery_is_disturbed"])
        self._schedule(self._cluster.draw(0.0, 5.0), lambda: self._inject(kind))
