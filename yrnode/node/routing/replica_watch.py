"""Compare the replicas by the records of this node's relay, report the findings, and let the relay act on them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from yrnode.config.cluster import Cluster
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.policy.routing.avoidance import (
    HeldFinding,
    ReplicaEvidence,
    ReplicaFinder,
    ReplicaFinding,
    hold_findings,
    list_present_findings,
)
from yrnode.policy.routing.poor_responses import PoorResponseFinder, list_recorded_groups
from yrnode.policy.routing.recent_requests import RecentRequests
from yrnode.policy.routing.rejections import list_rejections
from yrnode.programs.vllm.spec.speed_settings import describe_speed_settings
from yrnode.telemetry.events import EventLog

PERIOD_S = 2.0
EVIDENCE_S = 600.0
"""Finders get the requests of this time."""
FINDERS: dict[str, ReplicaFinder] = {}


@dataclass
class ReplicaWatch:
    state: NodeState
    events: EventLog | None
    get_cluster: Callable[[], Cluster]
    requests: RecentRequests
    _poor_responses: ReplicaFinder = field(default_factory=PoorResponseFinder)
    _held: Mapping[str, HeldFinding] = field(default_factory=dict)

    async def observe(self) -> None:
        state = self.state
        snapshot = state.create_snapshot(time.monotonic())
        evidence = ReplicaEvidence(
            snapshot,
            self.requests.list_since(snapshot.now - EVIDENCE_S),
            speed_settings=describe_speed_settings(self.get_cluster()),
        )
        found: list[ReplicaFinding] = []
        for name, find in (FINDERS | {"poor responses": self._poor_responses}).items():
            with state.catch(name):
                found += find(evidence)
        self._held = hold_findings(self._held, found, snapshot)
        findings = list_present_findings(self._held)
        state.avoided_replicas = frozenset(name for finding in findings for name in finding.avoided)
        state.suspected_groups = frozenset(each.rejected.group for each in list_rejections(evidence.requests))
        state.recorded_groups = list_recorded_groups(evidence.requests)
        report_problems(state, self.events, "requests", {finding.subject: finding.cause for finding in findings})
