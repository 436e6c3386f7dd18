"""Change the cluster file of a serving cluster, with faults at chosen steps of the change."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tests.simulation.faults import FaultInjection
from tests.simulation.processes import CACHE
from tests.simulation.revisions import cluster_files, invariants, operators
from tests.simulation.revisions.cluster import RevisionCluster
from tests.simulation.revisions.cluster_files import BLUE, EDITS, GREEN, GROUP_EDITS, ClusterFile, Edit, Group
from tests.simulation.revisions.node import RevisionNode, Task
from tests.simulation.revisions.steps import DRAIN_STEPS, RETURN_STEPS, Step
from yrnode.model.lifecycle import FAILURE_RESET_S
from yrnode.policy.cluster.operator_requests import find_requested_rollouts

CHECK_PERIOD_S, REST_TIMEOUT_S = 5.0, 500.0
FAULTS = (
    *("rank_exits", "worker_exits", "daemon_exits", "host_reboots", "disk_is_lost", "power_fails"),
    *("etcd_is_unavailable", "etcd_is_emptied", "etcd_is_restored", "answers_are_lost", "watch_stalls"),
    *("node_is_disconnected", "operator_pauses", "operator_stops_group", "operator_restarts", "second_operator"),
)
STEP_FAULTS = tuple((step, fault) for fault, step in itertools.product(FAULTS, Step))


@dataclass(frozen=True)
class Change:
    """`faults`: each is injected once, when its step is reached. `rest_s`: the time before the next change."""

    edits: Sequence[Edit]
    faults: Sequence[tuple[Step, str]] = ()
    drain_s: float = 0.0
    rest_s: float = 0.0


class StepFaults(FaultInjection):
    """`counts`: of the steps that were reached, and of the pairs of step and fault that were injected."""

    _cluster: RevisionCluster

    def __init__(self, cluster: RevisionCluster) -> None:
        super().__init__(cluster, 0.0, ())
        self.counts: Counter[object] = Counter()
        self._waiting: list[tuple[Step, str]] = []
        self._operator_count = 0
        cluster.reach_step = self._reach_step

    def run_change(self, change: Change) -> None:
        cluster = self._cluster
        self._waiting, cluster.operators_interfere = list(change.faults), False
        self.etcd_is_backed_up(cluster.nodes["n0"])
        self._start_operator(operators.change_cluster(cluster, change.edits, change.drain_s))
        self.wait_for_rest()
        self._waiting = []
        cluster.run(cluster.now + change.rest_s)

    def wait_for_rest(self) -> None:
        cluster, quiet_checks = self._cluster, 0
        deadline = cluster.now + REST_TIMEOUT_S
        while quiet_checks < 2:
            cluster.run(cluster.now + CHECK_PERIOD_S)
            if self._operator_count or not cluster.etcd.available:
                continue
            # A resume is lost if another node has made a request for the same target at the same time.
            for target in [name for name, r in cluster.etcd.state.operator_requests.items() if r.paused]:
                operators.request(self._choose_node(), "resume", target)
            problem = invariants.find_unfinished_work(cluster)
            quiet_checks = 0 if problem else quiet_checks + 1
            if problem and cluster.now >= deadline:
                cluster.fail(f"M: {problem}")

    def _reach_step(self, step: Step, node: RevisionNode) -> None:
        self.counts[step] += 1
        if self._cluster.draw(0.0, 1.0) < 0.1:
            self.etcd_is_backed_up(node)
        for fault in [fault for fault in self._waiting if fault[0] is step]:
            self._waiting.remove(fault)
            victim = self._cluster.random.choice([node, self._choose_node()])
            # Mostly before any other node has read the step.
            delay_s = self._cluster.random.choice([0.0, 0.0, 0.015])
            self._schedule(delay_s, lambda f=fault, v=victim: self._inject_at_step(*f, v))

    def _inject_at_step(self, step: Step, kind: str, node: RevisionNode) -> None:
        self._cluster.log(f"INJECT {kind} {node.name} ({step.value})")
        self.counts[step, kind] += 1
        getattr(self, kind)(node)

    def _choose_node(self) -> RevisionNode:
        return self._cluster.nodes[self._cluster.random.choice(self._cluster.node_names)]

    def rank_exits(self, _: RevisionNode) -> None:
        self._exit_rank(self._cluster.groups)

    def substitute_exits(self, node: RevisionNode) -> None:
        draining = find_requested_rollouts(node.create_snapshot())
        self._exit_rank([group for group in (BLUE, GREEN) if group not in draining])

    def _exit_rank(self, groups: Sequence[str]) -> None:
        cluster = self._cluster
        if ranks := [(cluster.nodes[name], group) for group in groups for name in cluster.list_processes(group)]:
            node, group = cluster.random.choice(ranks)
            cluster.exit_process(node, node.get_rank(group))

    def disk_is_lost(self, node: RevisionNode) -> None:
        """The machine returns with nothing but the operators' latest file. Only one node has this fault."""
        if self._cluster.ledger.lost_disk in ("", node.name):
            self._cluster.ledger.lost_disk = node.name
            # The node can no longer start in a generation for which it was clean, even if no process ran yet.
            for name, group in node.saved_groups.items():
                self._cluster.failures.setdefault((name, group.clean_generation), f"{node.name} lost its disk")
            self.host_reboots(node)
            node.replace_disk(self._cluster.write_own_file(node.name))

    def power_fails(self, node: RevisionNode) -> None:
        """The machine also runs etcd, which loses its last writes."""
        self.host_reboots(node)
        self.etcd_is_restored(node)

    def etcd_is_restored(self, node: RevisionNode) -> None:
        self._cluster.ledger.forget_withdrawals()
        self._cluster.ledger.is_etcd_restored = True
        super().etcd_is_restored(node)

    def etcd_is_emptied(self, node: RevisionNode) -> None:
        self._cluster.ledger.forget_withdrawals()
        super().etcd_is_emptied(node)

    def answers_are_lost(self, _: RevisionNode) -> None:
        self._cluster.lost_answer_share = 1.0
        self._schedule(5.0, lambda: setattr(self._cluster, "lost_answer_share", 0.02))

    def operator_pauses(self, node: RevisionNode) -> None:
        self._start_operator(self._request_and_revoke(node, "pause", "resume", ("all", BLUE, BLUE, GREEN, CACHE)))

    def operator_stops_group(self, node: RevisionNode) -> None:
        self._start_operator(self._request_and_revoke(node, "stop", "start", (BLUE, GREEN)))

    def operator_restarts(self, node: RevisionNode) -> None:
        operators.request(node, "restart", self._cluster.random.choice((BLUE, GREEN)))

    def second_operator(self, _: RevisionNode) -> None:
        choose = self._cluster.random.choice
        self._start_operator(operators.change_cluster(self._cluster, choose([[], [choose(EDITS)]]), choose([0, 10])))

    def _request_and_revoke(self, node: RevisionNode, verb: str, revoke: str, targets: Sequence[str]) -> Task:
        target = self._cluster.random.choice(targets)
        operators.request(node, verb, target)
        yield self._cluster.random.choice([1.0, 30.0])
        operators.request(self._choose_node(), revoke, target)

    def _start_operator(self, task: Task) -> None:
        def run() -> Task:
            self._operator_count += 1
            yield from task
            self._operator_count -= 1

        self._cluster.run_task(run())


def start_cluster(cluster: RevisionCluster) -> StepFaults:
    faults = StepFaults(cluster)
    for node in cluster.nodes.values():
        node.host_up = True
        node.start_daemon()
    faults.wait_for_rest()
    return faults


def simulate_changes(
    seed: int, changes: Sequence[Change], *, needs_replicas: bool = False, needs_cache: bool = False
) -> Counter[object]:
    """Return `StepFaults.counts`. Raise InvariantViolation."""
    choose = random.Random(f"file {seed}").choice
    size = choose([2, 2, 2, 3, 3, 4])
    nodes = tuple(f"n{i}" for i in range(choose([size, max(2, size - 1)])))
    groups = {
        CACHE: Group(nodes),
        BLUE: Group(nodes[: choose([1, 2, 2])], 0),
        GREEN: Group(nodes[-choose([1, 2]) :], 1),
    }
    relation = "replicas" if needs_replicas else choose(["replicas", "coupled", "none"])
    has_cache = choose([True, False]) or needs_cache
    has_cache |= any(fault == "worker_exits" for c in changes for _, fault in c.faults)
    file = ClusterFile(groups, relation == "replicas", relation == "coupled", has_cache)
    cluster = RevisionCluster(size, seed, file)
    faults = start_cluster(cluster)
    for change in changes:
        faults.run_change(change)
    return faults.counts


def simulate_seed(seed: int) -> Counter[object]:
    """The seeds take turns with all pairs of step and fault. Up to two more faults and a second change are random."""
    source = random.Random(f"changes {seed}")
    choose, (step, fault) = source.choice, STEP_FAULTS[seed * (len(Step) + 1) % len(STEP_FAULTS)]
    edits = [choose(GROUP_EDITS), *source.sample(EDITS, choose([0, 1]))]
    faults = [(step, fault), *source.sample(STEP_FAULTS, choose([0, 1, 2]))]
    if step in RETURN_STEPS:
        edits.append(choose([cluster_files.break_group] * 3 + [cluster_files.break_cache]))
    if step is Step.WITHDRAWN:
        edits, faults = [cluster_files.change_flags], [*faults, (Step.DRAINING, "substitute_exits")]
    drain_s = 10.0 if step in DRAIN_STEPS else choose([0.0, 10.0])
    if source.random() < 0.7:
        changes = [Change(edits, faults, drain_s)]
    else:
        # After the longer rest, the first revision has become the good one.
        first = Change(edits, faults, drain_s, choose([0.0, 0.0, FAILURE_RESET_S + 30.0]))
        changes = [first, Change(source.sample(EDITS, 2), source.sample(STEP_FAULTS, 2), drain_s)]
    return simulate_changes(seed, changes, needs_replicas=step is Step.WITHDRAWN)


def simulate_new_models(seed: int) -> Counter[object]:
    """To another model and back, where each change may also bring another format, fail, or meet two faults."""
    source = random.Random(f"models {seed}")
    further = [cluster_files.change_block_format] * 2 + [cluster_files.break_group, cluster_files.change_flags]
    changes = [
        Change([cluster_files.switch_model, source.choice(further)], source.sample(STEP_FAULTS, 2), drain_s)
        for drain_s in (0.0, 10.0, 0.0)
    ]
    return simulate_changes(seed, changes, needs_replicas=seed % 4 > 0, needs_cache=True)
