"""A simulated etcd: the shared keys with transactions and leases, and the datasystem's ring."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from yrnode.model.cluster import ClusterState, Fence, NodeRegistration, OperatorRequest, StoredRecord
from yrnode.model.conditions import Condition, KeyUnchanged, NoLaterRequest, RingUnused, SameData
from yrnode.model.group import GroupRecord, PhaseReport
from yrnode.model.revision import CurrentRevision, Revision


@dataclass
class SimulatedEtcd:
    """`ring`: by node, the data ID with which its running worker has registered."""

    state: ClusterState = field(default_factory=lambda: ClusterState(1, "data-1"))
    available: bool = True
    ring: dict[str, str] = field(default_factory=dict)
    texts: dict[str, Revision] = field(default_factory=dict)
    data_count: int = 1

    def _set(self, **fields: Any) -> None:
        self.state = replace(self.state, store_version=self.state.store_version + 1, **fields)

    def holds(self, condition: Condition) -> bool:
        state = self.state
        match condition:
            case KeyUnchanged("node", name, 0):
                return name not in state.nodes
            case KeyUnchanged(kind, name, mod_revision):
                values = {
                    "record": state.records,
                    "request": state.operator_requests,
                    "fence": state.fences,
                    "replacements": {name: state.replacements},
                }
                stored = values[kind].get(name)
                return (stored.mod_revision if stored else 0) == mod_revision
            case NoLaterRequest(store_version):
                return all(request.mod_revision <= store_version for request in state.operator_requests.values())
            case SameData(etcd_data_id):
                return state.etcd_data_id == etcd_data_id
            case RingUnused(stopped_nodes):
                return self.ring.keys() <= stopped_nodes
        raise TypeError(condition)

    def write_records(self, records: Mapping[str, GroupRecord]) -> None:
        written = {group: StoredRecord(record, self.state.store_version + 1) for group, record in records.items()}
        self._set(records={**self.state.records, **written})

    def write_phase_report(self, group: str, node: str, report: PhaseReport) -> None:
        reports = {**self.state.phase_reports(group), node: report}
        self._set(reports_by_group={**self.state.reports_by_group, group: reports})

    def register_node(self, name: str, registration: NodeRegistration) -> None:
        self._set(nodes={**self.state.nodes, name: registration})

    def expire_lease(self, node: str) -> None:
        """Delete the node's registration and its phase reports."""
        nodes = {name: registration for name, registration in self.state.nodes.items() if name != node}
        reports = {
            group: {name: report for name, report in by_node.items() if name != node}
            for group, by_node in self.state.reports_by_group.items()
        }
        self._set(nodes=nodes, reports_by_group=reports)

    def write_request(self, target: str, request: OperatorRequest) -> None:
        request = replace(request, mod_revision=self.state.store_version + 1)
        self._set(operator_requests={**self.state.operator_requests, target: request})

    def make_current(self, revision: Revision, seen: ClusterState) -> bool:
        """Return False if the current revision is no longer the one in `seen`."""
        stored, known = self.state.current_revision, seen.current_revision
        if (stored and stored.mod_revision) != (known and known.mod_revision):
            return False
        self.texts[revision.id] = revision
        self._set(current_revision=CurrentRevision(revision.id, mod_revision=self.state.store_version + 1))
        return True

    def add_fence(self, node: str) -> None:
        self._set(fences={**self.state.fences, node: Fence("operator", mod_revision=self.state.store_version + 1)})

    def remove_fence(self, node: str) -> None:
        self._set(fences={name: fence for name, fence in self.state.fences.items() if name != node})

    def delete_data(self) -> None:
        """Begin with new data, whose revisions are not those of the old data."""
        self.data_count += 1
        self.texts = {}
        self.state = ClusterState(1000 * self.data_count, f"data-{self.data_count}")
