"""A simulated etcd: the shared keys with transactions and leases, and the datasystem's ring."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from yrnode.model.cluster import ClusterState, Fence, NodeRegistration, OperatorRequest, StoredRecord
from yrnode.model.group import GroupRecord, PhaseReport
from yrnode.model.revision import CurrentRevision, Revision


@dataclass
class SimulatedEtcd:
    """`ring`: by node, the data ID with which its running worker has registered.

    `compares_revisions`: False for a mutant whose transactions always succeed.
    """

    state: ClusterState = field(default_factory=lambda: ClusterState(1, "data-1"))
    available: bool = True
    ring: dict[str, str] = field(default_factory=dict)
    texts: dict[str, Revision] = field(default_factory=dict)
    data_count: int = 1
    compares_revisions: bool = True

    def _set(self, **fields: Any) -> None:
        self.state = replace(self.state, etcd_revision=self.state.etcd_revision + 1, **fields)

    def write_records(
        self,
        records: Mapping[str, GroupRecord],
        revisions: Mapping[str, int],
        *,
        requests_revision: int | None = None,
        fences: Mapping[str, int],
    ) -> bool:
        """Write the records if etcd still has those of `revisions` (0: none), no operator request that is newer than
        `requests_revision`, and the same fences. Return whether it did."""
        stored, state = self.state.records, self.state
        unchanged = all((stored[g].mod_revision if g in stored else 0) == revisions[g] for g in records)
        newer_request = requests_revision is not None and any(
            request.mod_revision > requests_revision for request in state.operator_requests.values()
        )
        fence_changed = any(n not in state.fences or state.fences[n].mod_revision != r for n, r in fences.items())
        if self.compares_revisions and (not unchanged or newer_request or fence_changed):
            return False
        revision = state.etcd_revision + 1
        self._set(records={**stored, **{group: StoredRecord(record, revision) for group, record in records.items()}})
        return True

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

    def write_request(self, target: str, request: OperatorRequest, revision: int) -> bool:
        stored = self.state.operator_requests.get(target)
        if (stored.mod_revision if stored else 0) != revision:
            return False
        request = replace(request, mod_revision=self.state.etcd_revision + 1)
        self._set(operator_requests={**self.state.operator_requests, target: request})
        return True

    def make_current(self, revision: Revision, seen: ClusterState) -> bool:
        """Return False if the current revision is no longer the one in `seen`."""
        stored, known = self.state.current_revision, seen.current_revision
        if (stored and stored.mod_revision) != (known and known.mod_revision):
            return False
        self.texts[revision.id] = revision
        self._set(current_revision=CurrentRevision(revision.id, mod_revision=self.state.etcd_revision + 1))
        return True

    def add_fence(self, node: str) -> None:
        self._set(fences={**self.state.fences, node: Fence("operator", mod_revision=self.state.etcd_revision + 1)})

    def remove_fence(self, node: str, record_revisions: Mapping[str, int]) -> bool:
        stored = {group: record.mod_revision for group, record in self.state.records.items()}
        if any(stored.get(group) != revision for group, revision in record_revisions.items()):
            return False
        self._set(fences={name: fence for name, fence in self.state.fences.items() if name != node})
        return True

    def delete_data(self) -> None:
        """Begin with new data, whose revisions are not those of the old data."""
        self.data_count += 1
        self.texts = {}
        self.state = ClusterState(1000 * self.data_count, f"data-{self.data_count}")
