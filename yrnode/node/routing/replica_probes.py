"""Probe the nodes of all replicas from a router's node, so that a lost one gets no requests, with or without etcd.

A probe only opens a TCP connection. The other kernel answers it, however busy its processes are, and this kernel
keeps the result, however late the event loop reads it.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from dataclasses import dataclass

from yrnode.config.cluster import Cluster
from yrnode.config.layout import is_spread_by_ray, list_group_nodes, list_group_servers
from yrnode.model.facts import Connection, ReplicaFailure
from yrnode.model.group import Phase
from yrnode.node.coordination.node_prober import get_open_port
from yrnode.node.routing.router_access import RouterAccess
from yrnode.node.state import NodeState

ROUND_S = 0.3
"""A probe is answered within this time. A node without an answer is probed in every round."""
ROUNDS_PER_PERIOD = 3
"""The other nodes are probed only in the first round of each period."""
SILENT_AFTER = 4
"""Consecutive probes without an answer."""
BLOCKED_AFTER = 8
"""Refused probes of a ready rank. By then, its node would have reported a crash."""
_CLOSE_WITH_RESET = struct.pack("ii", 1, 0)
"""Closes a connection with a reset. Otherwise each probe would hold a local port for a minute."""
_UNREACHABLE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT, errno.ENOTCONN)


@dataclass
class ProbeTarget:
    """The part of a replica on one node. `ports`: of its ranks, probed in turn. `worker_port`: stands in for the
    port of a rank that has none at this address."""

    group: str
    node: str
    address: str
    ports: list[int]
    worker_port: int
    turn: int = 0
    unanswered: int = 0
    has_answered: bool = False
    is_refused: bool = False
    refusals_while_ready: int = 0

    def get_port(self) -> int:
        return self.ports[self.turn % len(self.ports)]

    def add_result(self, connection: Connection, *, is_ready: bool = False) -> None:
        """Record the result of one probe.

        A port that refuses connections keeps its turn. `is_ready`: according to the node's own report.
        """
        if connection is Connection.NO_ANSWER:
            self.unanswered += 1
        elif connection is not Connection.UNKNOWN:
            self.unanswered = 0
            self.has_answered = True
            self.is_refused = connection is Connection.REFUSED and self.get_port() != self.worker_port
            self.turn += not self.is_refused
            self.refusals_while_ready = self.refusals_while_ready + 1 if self.is_refused and is_ready else 0

    def find_failure(self) -> ReplicaFailure | None:
        is_silent = self.unanswered >= SILENT_AFTER
        if not (is_silent or self.is_refused):
            return None
        return ReplicaFailure(
            self.group,
            self.node,
            Connection.NO_ANSWER if is_silent else Connection.REFUSED,
            self.has_answered,
            address=f"{self.address}:{self.get_port()}",
            is_api_port=self.get_port() != self.worker_port,
            is_blocked=self.refusals_while_ready >= BLOCKED_AFTER,
        )


class ReplicaProbes:
    """The only writer of `NodeState.replica_failures`."""

    def __init__(self, node_state: NodeState, access: RouterAccess) -> None:
        self._node_state = node_state
        self._access = access
        self._inputs: tuple[Cluster, object] | None = None
        self._targets: list[ProbeTarget] = []

    async def run(self) -> None:
        while True:
            self._update_targets()
            await self._probe(self._targets)
            for _ in range(ROUNDS_PER_PERIOD - 1):
                await self._probe([target for target in self._targets if target.unanswered])

    def _update_targets(self) -> None:
        state = self._node_state
        cluster = self._access.cluster
        has_router = state.node_name in state.router_layout.nodes
        is_needed = state.may_use_address and has_router and self._access.manages_backends
        replicas = state.router_layout.replicas if is_needed else ()
        records = state.cluster.records
        lost = {rank for name in replicas if name in records for rank in records[name].record.recovery.lost_ranks}
        if self._inputs and self._inputs[0] is cluster and self._inputs[1] == (replicas, lost):
            return
        self._inputs = cluster, (replicas, lost)
        ports: dict[tuple[str, str], list[int]] = {}
        for name in replicas:
            for server in list_group_servers(name, cluster.groups[name]):
                if server.name not in lost:
                    ports.setdefault((name, server.node), []).append(get_open_port(cluster, server))
            # Ray runs a part of a rank without a server.
            for node in list_group_nodes(cluster.groups[name]) if is_spread_by_ray(cluster.groups[name]) else ():
                ports.setdefault((name, node), [cluster.datasystem.port])
        known = {(target.group, target.node, target.address): target for target in self._targets}
        self._targets = []
        for (group, node), own in ports.items():
            key = group, node, cluster.nodes[node].address
            is_same = key in known and known[key].ports == own
            self._targets.append(known[key] if is_same else ProbeTarget(*key, own, cluster.datasystem.port))

    async def _probe(self, targets: list[ProbeTarget]) -> None:
        probes = [begin_probe(target.address, target.get_port()) for target in targets]
        try:
            await asyncio.sleep(ROUND_S)
        finally:
            results = [end_probe(probe) for probe in probes]
        for target, result in zip(targets, results, strict=True):
            report = self._node_state.cluster.phase_reports(target.group).get(target.node)
            target.add_result(result, is_ready=report is not None and report.phase is Phase.READY)
        if targets or not self._targets:
            self._publish_failures()

    def _publish_failures(self) -> None:
        failures = tuple(filter(None, (target.find_failure() for target in self._targets)))
        if failures != self._node_state.replica_failures:
            self._node_state.replica_failures = failures
            self._node_state.wake.set()


def begin_probe(address: str, port: int) -> socket.socket | Connection:
    """Return the connecting socket, or the result if it is known at once."""
    try:
        probe = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    except OSError:
        return Connection.UNKNOWN
    probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _CLOSE_WITH_RESET)
    error = probe.connect_ex((address, port))
    if error == errno.EINPROGRESS:
        return probe
    probe.close()
    return _classify_error(error)


def end_probe(probe: socket.socket | Connection) -> Connection:
    if isinstance(probe, Connection):
        return probe
    with probe:
        try:
            probe.getpeername()
        except OSError as e:
            return _classify_error(probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) or e.errno)
    return Connection.ACCEPTED


def _classify_error(error: int | None) -> Connection:
    if error in (0, errno.ECONNRESET, errno.EPIPE):
        return Connection.ACCEPTED
    if error == errno.ECONNREFUSED:
        return Connection.REFUSED
    return Connection.NO_ANSWER if error in _UNREACHABLE else Connection.UNKNOWN
