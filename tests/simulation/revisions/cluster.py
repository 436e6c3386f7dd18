"""A simulated cluster whose groups come from revisions. It reports each step of a change."""

from __future__ import annotations

from collections.abc import Callable

from tests.simulation.processes import CACHE, Process, get_group
from tests.simulation.revisions import invariants
from tests.simulation.revisions.cluster_files import GROUPS, ClusterFile
from tests.simulation.revisions.node import RevisionNode, Task
from tests.simulation.revisions.steps import Step
from tests.simulation.simulated_cluster import SimulatedCluster
from tests.simulation.simulated_node import SimulatedNode
from yrnode.model.action import Action, PublishPhase, PublishRequest, Write, WriteRecords
from yrnode.model.cluster import ClusterState
from yrnode.model.group import GroupOperation, Phase
from yrnode.model.revision import Revision, hash_text


class RevisionCluster(SimulatedCluster):
    """`file`: as the operators have last edited it. `files`: by text."""

    nodes: dict[str, RevisionNode]

    def __init__(self, size: int, seed: int, file: ClusterFile) -> None:
        self.file, self.files = file, dict[str, ClusterFile]()
        self.ledger = invariants.Ledger()
        self.reach_step: Callable[[Step, RevisionNode], None] = lambda step, node: None
        super().__init__(size, seed)
        self.groups = GROUPS

    def _create_node(self, name: str) -> RevisionNode:
        return RevisionNode(self, name, self.write_own_file(name))

    def write_file(self, file: ClusterFile) -> str:
        self.files[repr(file)] = file
        return repr(file)

    def write_own_file(self, node: str) -> str:
        """A daemon only starts with a file that has its node."""
        file = self.file
        return self.write_file(file if node in file.nodes else file.change_group(CACHE, nodes=self.node_names))

    def get_file(self, revision: str) -> ClusterFile:
        return next(file for text, file in self.files.items() if revision.endswith(hash_text(text)))

    def list_processes(self, group: str) -> dict[str, Process]:
        """By node, without those that have exited."""
        return {
            node.name: process
            for node in self.nodes.values()
            for name, process in node.processes.items()
            if get_group(name) == group and process.state != "exited"
        }

    def list_group_nodes(self, group: str) -> list[SimulatedNode]:
        """Those that its newest process connects to."""
        return [self.nodes[name] for name in self.get_file(self.ledger.running[group]).groups[group].nodes]

    def list_coupled_groups(self, group: str) -> tuple[str, ...]:
        return self.file.list_coupled_groups(group)

    def run_task(self, task: Task, is_alive: Callable[[], bool] = lambda: True) -> None:
        if is_alive() and (wait_s := next(task, None)) is not None:
            self.schedule(self.now + self.draw(0.1, 1.0) * wait_s, lambda: self.run_task(task, is_alive))

    def start_process(self, node: RevisionNode, name: str) -> None:
        super().start_process(node, name)
        process = node.processes[name]
        (process.revision,) = node.state.components[name].spec.argv
        invariants.check_started(self, node, name)
        if self.get_file(process.revision).groups[get_group(name)].is_faulty:
            process.state = "stuck"
            self.schedule(self.now + self.draw(0.5, 3.0), lambda: self._fail_start(node, name, process))

    def _fail_start(self, node: RevisionNode, name: str, process: Process) -> None:
        if node.processes.get(name) is process:
            self.exit_process(node, name, "because of its revision")
            self.reach_step(Step.FAILED, node)

    def make_current(self, node: RevisionNode, revision: Revision, seen: ClusterState) -> bool:
        if not self.etcd.make_current(revision, seen):
            return False
        self.log(f"ETCD {node.name} makes {revision.id} current")
        self.notify_watchers()
        if revision.applied_by == node.name and revision not in self.ledger.applied:
            self.ledger.applied.add(revision)
            self.reach_step(Step.STORED, node)
        return True

    def commit(self, node: RevisionNode, action: Write, known: ClusterState) -> bool:
        previous = self.etcd.state
        # Every transaction compares the node's registration.
        if node.name not in previous.nodes or not super().commit(node, action, known):
            return False
        for name, record in action.records.items() if isinstance(action, WriteRecords) else ():
            self.log(f"ETCD {node.name} writes {name} {record.generation}/{record.state.value} {record.rollout}")
        if isinstance(action, PublishRequest):
            self.log(f"ETCD {node.name} writes request {action.request.seq} {action.name} {action.request.rollout}")
        if step := _find_step(action, previous):
            if step is Step.WITHDRAWN:
                self.ledger.record_withdrawal(action.name, previous)
            self.reach_step(step, node)
        return True


def _find_step(action: Action, previous: ClusterState) -> Step | None:
    """Return the step that a transaction has completed. `previous`: the shared keys before it."""
    if action.name not in previous.records:
        return None
    old = previous.records[action.name].record.rollout
    if isinstance(action, PublishRequest):
        rollout, before = action.request.rollout, previous.operator_requests.get(action.name)
        if rollout is None or (before is not None and before.rollout == rollout):
            return None
        return Step.WITHDRAWN if rollout.withdrawn else Step.PUBLISHED
    if action.operation is GroupOperation.RESTART and (new := action.record.rollout).revision != old.revision:
        return Step.RETURN_STOPPING if new.returned_from else Step.STOPPING
    event = action.report.phase if isinstance(action, PublishPhase) else action.operation
    if old.returned_from:
        return {Phase.CLEAN: Step.RETURN_CLEAN, GroupOperation.START: Step.RETURN_STARTING}.get(event)
    steps = {Phase.CLEAN: Step.CLEAN, GroupOperation.START: Step.STARTING, Phase.READY: Step.READY}
    return steps.get(event) if old.may_return else None
