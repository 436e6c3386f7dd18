"""While this node has clients: remember the requests in flight for later incidents, and compare the replicas."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_group_backends
from yrnode.explain.status.traffic_history import TrafficHistory
from yrnode.explain.status.uneven_replicas import find_uneven_replicas
from yrnode.model.derived import derive_once
from yrnode.model.lifecycle import ComponentState
from yrnode.model.snapshot import NodeProblem
from yrnode.model.traffic import MAX_GAP_S, WINDOW_S, Traffic, sum_traffic
from yrnode.node.problems import report_problems
from yrnode.node.reporting.peer_traffic import PeerTraffic, compute_period_s
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog

PERIOD_S = 2.0
KEPT_SAMPLES = 60
UNEVEN_S = WINDOW_S
"""A difference must last this long, because the rates of a replica that has just joined cover a shorter time."""
_MAY_HAVE_REQUESTS = (ComponentState.READY, ComponentState.UNHEALTHY, ComponentState.STOPPING)

Reports = Mapping[str, Mapping[str, Traffic]]
"""The traffic by node and group."""


@derive_once
def _list_server_nodes(cluster: Cluster) -> dict[str, list[str]]:
    """Return the nodes that run each group's API servers."""
    return {name: list(dict.fromkeys(b.node for b in list_group_backends(cluster, name))) for name in cluster.groups}


@dataclass
class TrafficWatch:
    state: NodeState
    events: EventLog
    get_cluster: Callable[[], Cluster]
    history: TrafficHistory
    peers: PeerTraffic
    _others: Reports = field(default_factory=dict)
    _recorded_elsewhere: frozenset[str] = frozenset()
    _busy_at: dict[str, float] = field(default_factory=dict)
    _asked_at: float = -math.inf
    _uneven: Mapping[str, tuple[NodeProblem, float]] = field(default_factory=dict)
    """Each difference as it was first seen, and when it was last seen."""

    async def observe(self) -> None:
        state = self.state
        cluster = self.get_cluster()
        by_group = _list_server_nodes(cluster)
        nodes = list(dict.fromkeys(n for found in by_group.values() for n in found if n not in state.absent_nodes))
        self.history.observe_groups(state.groups, self._list_running_groups(), time.monotonic())
        own = self.history.sum_groups(time.monotonic())
        busy = self._list_busy_nodes(nodes, {**self._others, state.node_name: own})
        if state.node_name in busy:
            await self._ask_others(cluster, nodes.index(state.node_name), len(nodes))
        else:
            self._others = {}
        reports = {**self._others, state.node_name: own}
        traffic = {
            name: total
            for name, found in by_group.items()
            if all(name in reports.get(node, ()) for node in found)
            if (total := sum_traffic(reports[node][name] for node in found))
        }
        counts = {name: total.running + total.waiting for name, total in traffic.items()}
        state.requests_in_flight = (*state.requests_in_flight, (time.monotonic(), counts))[-KEPT_SAMPLES:]
        # All nodes with clients would find the same.
        self._compare_replicas(traffic if busy[:1] == [state.node_name] else {})

    def _list_running_groups(self) -> set[str | None]:
        """Return the groups with a rank on this node that may have requests."""
        ranks = self.state.create_snapshot(time.monotonic()).components.values()
        return {rank.spec.group for rank in ranks if rank.state in _MAY_HAVE_REQUESTS and rank.exit_cause is None}

    def _list_busy_nodes(self, nodes: list[str], reports: Reports) -> list[str]:
        """Return the nodes that have had clients recently.

        A prefill rank has requests only in some of the samples.
        """
        now = time.monotonic()
        self._busy_at |= {
            node: now for node, groups in reports.items() if any(t.has_clients for t in groups.values())
        }
        return [node for node in nodes if now - self._busy_at.get(node, -math.inf) < WINDOW_S]

    async def _ask_others(self, cluster: Cluster, position: int, count: int) -> None:
        """Read the other nodes' traffic when that is due.

        Later nodes read less often, or the requests would grow with the square of the cluster's size.
        """
        if time.monotonic() - self._asked_at >= compute_period_s(count) * max(1, position):
            reports = await self.peers.read_reports(cluster, self.state.absent_nodes)
            known = {node: report for node, report in reports.items() if not isinstance(report, str)}
            self._others = {node: report.groups for node, report in known.items()}
            self._recorded_elsewhere = frozenset(name for each in known.values() for name in each.recorded_groups)
            self._asked_at = time.monotonic()

    def _compare_replicas(self, traffic: Mapping[str, Traffic]) -> None:
        now = time.monotonic()
        recorded = self._recorded_elsewhere.union(self.state.recorded_groups)
        causes = find_uneven_replicas(traffic, self.state.create_snapshot(now), recorded) if traffic else ()
        found = {f"{cause.reason.value} {cause.component}": NodeProblem(cause, now) for cause in causes}
        # Each keeps its first figures, because every new text would be written to etcd.
        seen = {key: (self._uneven.get(key, (new,))[0], now) for key, new in found.items()}
        self._uneven = {key: known for key, known in self._uneven.items() if now - known[1] < MAX_GAP_S} | seen
        lasting = {key: first for key, (first, last_at) in self._uneven.items() if last_at - first.since >= UNEVEN_S}
        report_problems(self.state, self.events, "replicas", lasting)
