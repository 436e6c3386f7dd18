"""A simulated cluster with revisions and spares. Its nodes repeat the I/O of `revision_sync.py` for replacements."""

from __future__ import annotations

from dataclasses import dataclass, replace

from tests.simulation.etcd import SimulatedEtcd
from tests.simulation.processes import Process
from tests.simulation.revisions.cluster import RevisionCluster
from tests.simulation.revisions.cluster_files import ClusterFile, render_file
from tests.simulation.revisions.node import IO_S, RevisionNode, Task
from tests.simulation.spares import invariants
from yrnode import __version__
from yrnode.model.action import Write, WriteRecords, WriteReplacements
from yrnode.model.cluster import NodeRegistration
from yrnode.model.facts import Connection
from yrnode.model.rendered import RenderedRevision
from yrnode.model.replacement import Machine, Replacements, Shutdown, SpareSettings
from yrnode.model.revision import Revision, get_number
from yrnode.model.snapshot import Snapshot
from yrnode.node.state import NodeState
from yrnode.policy.cluster import replacements as policy


@dataclass(frozen=True)
class FileWithSpares(ClusterFile):
    """`included`: how many replacements it includes."""

    spares: tuple[str, ...] = ()
    included: int = 0

    def place(self, number: int, replacements: Replacements) -> FileWithSpares:
        file = replace(self, included=replacements.count)
        for step in replacements.select_effective(
            Revision(number, "", replacements=self.included), self.nodes, self.spares
        ):
            for name, group in file.groups.items():
                file = file.change_group(name, nodes=tuple(step.new if n == step.old else n for n in group.nodes))
            file = replace(file, spares=(*(name for name in file.spares if name != step.new), step.old))
        return file


class EtcdWithSpares(SimulatedEtcd):
    def register_node(self, name: str, registration: NodeRegistration) -> None:
        self._set(shutdowns={node: value for node, value in self.state.shutdowns.items() if node != name})
        super().register_node(name, replace(registration, version=__version__))

    def record_shutdown(self, node: str) -> None:
        self._set(shutdowns={**self.state.shutdowns, node: Shutdown()})

    def write_value(self, name: str, value: object) -> None:
        self._set(**{name: replace(value, mod_revision=self.state.store_version + 1)})


class SpareNode(RevisionNode):
    cluster: SpareCluster

    def _create_state(self) -> NodeState:
        self._rendered_with = self.saved_revisions.replacements
        self._wanted: Replacements | None = None
        state = super()._create_state()
        state.revisions = replace(state.revisions, replacements=self._rendered_with)
        return state

    def _render(self, loaded: dict[str, Revision], current: str) -> dict[str, RenderedRevision]:
        """The variable NODES of a component stands for the addresses in its command line."""
        files = {key: self.cluster.files[r.text].place(r.number, self._rendered_with) for key, r in loaded.items()}
        rendered = {}
        for key, file in files.items():
            plain = render_file(loaded[key].id, file, files[current], self.name)
            specs = [replace(s, env={"NODES": " ".join(file.groups[s.rollout_target].nodes)}) for s in plain.specs]
            machines = dict.fromkeys(file.spares, Machine("10.0.0.1"))
            spares = SpareSettings(machines, True, invariants.AFTER_S, invariants.PERIOD_S)
            rendered[key] = replace(plain, specs=tuple(specs), nodes=(*file.nodes, *file.spares), spares=spares)
        return rendered

    def _save_revisions(self) -> None:
        super()._save_revisions()
        self.saved_revisions = replace(self.saved_revisions, replacements=self.state.revisions.replacements)

    def _prepare_decision(self) -> Snapshot:
        wanted = policy.choose_usable_replacements(self.create_snapshot())
        if wanted != self._wanted:
            self._wanted, self._inputs = wanted, None
        return super()._prepare_decision()

    def _synchronize(self) -> Task:
        chosen = policy.choose_usable_replacements(self.create_snapshot())
        if chosen is not self.state.revisions.replacements:
            # Another task may hold the lock for as long.
            yield self.cluster.random.choice([IO_S, IO_S, 8.0])
            self._rendered_with = chosen
            rendered = self._render(self.loaded, self.state.revisions.current)
            self.state.revisions = replace(self.state.revisions, replacements=chosen, rendered=rendered)
            self.cluster.log(f"{self.name}: follows {chosen.count} replacements")
            self.wake()
        yield from super()._synchronize()

    def _adopt(self, name: str, process: Process) -> None:
        if name not in self.state.components:
            self.cluster.fail(f"I: {name} runs on {self.name}, but its new daemon has no such component")
        super()._adopt(name, process)

    def _begin_transaction(self, action: Write) -> None:
        self.cluster.log_book.followed[id(action)] = self.state.revisions.replacements.count
        super()._begin_transaction(action)

    def _update_absent_nodes(self) -> None:
        cluster = self.cluster
        is_known = not self.disconnected and self.state.cluster_synced
        self.state.update_absent_nodes(cluster.now, self.connected_since if is_known else None)
        for name in self.state.absent_nodes:
            node = cluster.nodes[name]
            answering = set() if node.is_silent else set(filter(node.has_open_port, cluster.groups))
            answer = Connection.ACCEPTED if answering else Connection.REFUSED
            unreachable = frozenset(cluster.groups) - answering
            self.state.record_probe(
                name, Connection.NO_ANSWER if node.is_silent else answer, unreachable, cluster.now
            )

    @property
    def is_silent(self) -> bool:
        return not self.host_up or self.cluster.now < self.cut_until


class SpareCluster(RevisionCluster):
    """`replacements`: as they were last written to etcd."""

    nodes: dict[str, SpareNode]

    def __init__(self, size: int, seed: int, file: FileWithSpares) -> None:
        self.replacements = Replacements()
        self.log_book = invariants.LogBook()
        self.on_replacement = lambda: None
        super().__init__(size, seed, file)
        self.etcd = EtcdWithSpares()
        self.rules.probes_often = True

    def _create_node(self, name: str) -> SpareNode:
        return SpareNode(self, name, self.write_file(self.file))

    def get_file(self, revision: str) -> FileWithSpares:
        return super().get_file(revision).place(get_number(revision), self.replacements)

    def is_given_up(self, node: str) -> bool:
        return super().is_given_up(node) or node in self.log_book.replaced

    def _expire_leases(self) -> None:
        invariants.observe_nodes(self)
        super()._expire_leases()

    def start_process(self, node: SpareNode, name: str) -> None:
        invariants.check_start(self, node, name)
        super().start_process(node, name)

    def _commit(self, node: SpareNode, action: Write) -> bool:
        if not isinstance(action, WriteReplacements):
            is_written = super()._commit(node, action)
            if is_written and isinstance(action, WriteRecords):
                invariants.check_writer(self, node, action)
            return is_written
        if not all(map(self.etcd.holds, action.conditions)):
            return False
        is_new = action.replacements.history[-1] not in self.log_book.written_at
        self.log(f"ETCD {node.name} writes {[(step.old, step.new) for step in action.replacements.history]}")
        invariants.record_replacements(self, action.replacements)
        self.replacements = action.replacements
        self.etcd.write_value("replacements", action.replacements)
        if is_new:
            self.on_replacement()
        return True
