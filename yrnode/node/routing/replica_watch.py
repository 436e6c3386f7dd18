"""Compare the replicas by the records of this node's relay, report the findings, and let the relay act on them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from yrnode.config.cluster import Cluster
from yrnode.model.snapshot import Snapshot
from yrnode.node.problems import report_problems
from yrnode.node.revisions.rendering import LoadedRevision
from yrnode.node.routing.relay_routes import build_routes
from yrnode.node.state import NodeState
from yrnode.policy.cluster.operator_requests import get_group_record
from yrnode.policy.routing.avoidance import (
    HeldFinding,
    ReplicaEvidence,
    ReplicaFinder,
    ReplicaFinding,
    hold_findings,
    list_present_findings,
)
from yrnode.policy.routing.failing_ranks import find_failing_ranks
from yrnode.policy.routing.poor_responses import PoorResponseFinder, list_recorded_groups
from yrnode.policy.routing.recent_requests import EVIDENCE_S, RecentRequests
from yrnode.policy.routing.rejecting_settings import find_rejecting_settings, list_current_rejections
from yrnode.programs.vllm.spec.acceptance import read_acceptance_settings
from yrnode.programs.vllm.spec.speed_settings import describe_speed_settings
from yrnode.telemetry.events import EventLog

PERIOD_S = 2.0


def _create_finders() -> dict[str, ReplicaFinder]:
    return {"poor responses": PoorResponseFinder(), "failing ranks": find_failing_ranks}


@dataclass
class ReplicaWatch:
    state: NodeState
    events: EventLog | None
    get_cluster: Callable[[], Cluster]
    requests: RecentRequests
    get_revisions: Callable[[], Mapping[str, LoadedRevision]]
    _finders: Mapping[str, ReplicaFinder] = field(default_factory=_create_finders)
    _held: Mapping[str, HeldFinding] = field(default_factory=dict)

    async def observe(self) -> None:
        state = self.state
        snapshot = state.create_snapshot(time.monotonic())
        evidence = self._collect_evidence(snapshot)
        found: list[ReplicaFinding] = []
        for name, find in self._finders.items():
            with state.catch(name):
                found += find(evidence)
        self._held = hold_findings(self._held, found, snapshot)
        findings = list_present_findings(self._held)
        state.avoided_replicas = frozenset(name for finding in findings for name in finding.avoided)
        state.recorded_groups = list_recorded_groups(evidence)
        state.suspected_groups = frozenset(each.rejected.group for each in list_current_rejections(evidence))
        state.rejecting_settings = tuple(find_rejecting_settings(evidence))
        report_problems(state, self.events, "requests", {finding.subject: finding.cause for finding in findings})

    def _collect_evidence(self, snapshot: Snapshot) -> ReplicaEvidence:
        requests = self.requests.list_since(snapshot.now - EVIDENCE_S)
        if not requests:
            return ReplicaEvidence(snapshot, requests)
        cluster = self.get_cluster()
        return ReplicaEvidence(
            snapshot,
            requests,
            settings=dict(self._list_settings(snapshot)),
            speed_settings=describe_speed_settings(cluster),
            models=build_routes(cluster, None).get("models", {}),
            silent_requests=self.requests.running.silent,
        )

    def _list_settings(self, snapshot: Snapshot) -> Iterator[tuple[str, Mapping[str, object]]]:
        """Yield each rank's settings: those of its group's own revision, and the image that its nodes run."""
        nodes = snapshot.cluster.nodes
        for group in snapshot.router_layout.groups:
            record = get_group_record(group, snapshot)
            if record and (revision := self.get_revisions().get(record.rollout.revision)):
                images = {nodes[node].health.revisions.image for node in record.nodes if node in nodes}
                for rank, settings in read_acceptance_settings(revision.cluster, group).items():
                    yield rank, {**settings, "deploy.image": images}
