"""Keep the daemon's client at the endpoints of the running cluster, and find an etcd that has replaced them.

A node with an outdated revision or file, or one that has missed replacements, may have no member that still exists.
It then reads both at etcd's port on the other nodes. It follows later ones only if a certificate of the cluster's CA
proves the node's address, or if an operator has named the node: a revision can run programs as root.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.model.cause import Cause, Reason
from yrnode.model.etcd_member import EtcdSearch
from yrnode.model.event import EventType
from yrnode.model.facts import Connection
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.message import Message
from yrnode.model.replacement import Replacements
from yrnode.model.revision import CurrentRevision, get_number, name_revision
from yrnode.node.coordination.etcd_monitor import HARMLESS_OUTAGE_S
from yrnode.node.coordination.node_prober import probe_port
from yrnode.node.state import NodeState
from yrnode.policy.revisions import etcd_recovery as policy
from yrnode.store.credentials import NO_CREDENTIALS, Credentials
from yrnode.store.etcd import Store
from yrnode.store.etcd_member import EtcdMemberClient
from yrnode.store.keys import ClusterKeys
from yrnode.telemetry.events import EventLog

PERIOD_S = 1.0
PAUSE_PER_NODE_S = 0.05
"""Between two searches: during an outage of etcd, every node probes every other one."""
AVAILABLE_PAUSE_S = 5.0
SUCCESSOR_TIMEOUT_S = 60.0
"""A successor counts for this long without an answer, so that one slow probe starts no old member."""


class EtcdFinder:
    """Owns `NodeState.etcd_search`."""

    def __init__(
        self,
        store: Store,
        credentials: Credentials,
        node_state: NodeState,
        events: EventLog,
        get_cluster: Callable[[], Cluster],
    ) -> None:
        cluster = get_cluster()
        self._store = store
        self._state = node_state
        self._events = events
        self._get_cluster = get_cluster
        # Without TLS, a password would go to whatever listens on the port.
        self._client = EtcdMemberClient(credentials if cluster.etcd.tls else NO_CREDENTIALS)
        self._keys = ClusterKeys(cluster.cluster)
        self._trusted_node = ""
        self._lock = asyncio.Lock()
        self._next_search_at = self._successor_seen_at = 0.0

    async def follow_cluster(self) -> None:
        """Update the endpoints, and search the other nodes while etcd is in doubt. This runs every `PERIOD_S`."""
        state = self._state
        now = time.monotonic()
        self.update_endpoints()
        is_outage = not state.etcd_available and now - state.etcd_status_since >= HARMLESS_OUTAGE_S
        # If etcd works but nodes are absent, they may use another one.
        is_in_doubt = is_outage or bool(state.absent_nodes) or state.etcd_search != EtcdSearch()
        if is_in_doubt and state.may_use_address and now >= self._next_search_at:
            await self.search_nodes()

    def update_endpoints(self) -> None:
        state = self._state
        cluster = self._get_cluster()
        search = state.etcd_search
        if search.successor and not self._is_ahead(search):
            search = state.etcd_search = EtcdSearch()
            self._trusted_node = ""
        if search.is_followed and search.successor in cluster.nodes:
            self._store.set_endpoints([layout.get_etcd_client_url(cluster, search.successor)])
        else:
            self._store.set_endpoints(layout.list_etcd_endpoints(cluster))

    def _is_ahead(self, search: EtcdSearch) -> bool:
        snapshot = self._state.create_snapshot(0.0)
        has_replacements = policy.has_later_replacements(search.revision, search.replacements, snapshot)
        return has_replacements or policy.is_later_revision(search.revision, snapshot)

    async def search_nodes(self) -> dict[str, Connection]:
        """Probe the other nodes, and record what was found. Return the connections to etcd's port by node."""
        async with self._lock:
            state = self._state
            cluster = self._get_cluster()
            members = layout.list_etcd_nodes(cluster)
            nodes = [node for node in cluster.nodes if node != state.node_name and members]
            if state.etcd_available and state.cluster_synced:
                # An absent member may have a new etcd, if this node has returned together with a former majority.
                nodes = [n for n in nodes if n not in state.cluster.nodes or n == state.etcd_search.successor]
                members = ()
            connections = await _probe_nodes(cluster, nodes)
            lost = policy.list_lost_members(connections, state.create_snapshot(0.0))
            if not policy.is_cut_off(connections):
                # A cut of this node may have ended between the probe of a member and that of another node.
                connections |= await _probe_nodes(
                    cluster, [n for n in lost if n not in state.etcd_search.lost_members]
                )
            listening = [node for node in nodes if connections[node] is Connection.ACCEPTED and node not in members]
            found = await asyncio.gather(*(self._read_etcd(node, cluster) for node in listening))
            self._record_search([each for each in found if each.revision], connections)
            pause_s = AVAILABLE_PAUSE_S if state.etcd_available else PAUSE_PER_NODE_S * len(nodes)
            self._next_search_at = time.monotonic() + pause_s
            return connections

    async def _read_etcd(self, node: str, cluster: Cluster) -> EtcdSearch:
        """Return what the search results in if the etcd on `node` is the successor."""
        url = layout.get_etcd_client_url(cluster, node)
        current = await self._client.read_record(url, self._keys.current_revision, CurrentRevision)
        revision = current.id if current else ""
        is_same = revision == self._state.revisions.current
        replaced = await self._client.read_record(url, self._keys.replacements, Replacements) if is_same else None
        replacements = replaced.count if replaced else 0
        is_followed = bool(cluster.etcd.tls) or node in (self._trusted_node, *layout.list_etcd_nodes(cluster))
        return EtcdSearch(successor=node, revision=revision, replacements=replacements, is_followed=is_followed)

    def _rank_successor(self, found: EtcdSearch) -> tuple[bool, int, str, int]:
        return found.successor == self._trusted_node, get_number(found.revision), found.revision, found.replacements

    def _record_search(self, found: Iterable[EtcdSearch], connections: dict[str, Connection]) -> None:
        state = self._state
        snapshot = state.create_snapshot(0.0)
        later = [f for f in found if policy.is_successor(f.successor, f.revision, f.replacements, snapshot)]
        if later:
            search = max(later, key=self._rank_successor)
            self._successor_seen_at = time.monotonic()
        elif state.etcd_search.successor and time.monotonic() - self._successor_seen_at < SUCCESSOR_TIMEOUT_S:
            search = state.etcd_search
        elif state.etcd_available or policy.is_cut_off(connections):
            search = EtcdSearch()
        else:
            search = EtcdSearch(lost_members=policy.list_lost_members(connections, snapshot))
        if search != state.etcd_search:
            state.etcd_search = search
            state.wake.set()
            if search.successor:
                self._events.emit(ETCD_COMPONENT, EventType.ETCD_FOUND, _describe_successor(search))
        self.update_endpoints()

    async def find_successor(self) -> Cause | None:
        """Return a cause if another etcd has replaced this one.

        Call it before this node's member starts, which could otherwise become a second cluster.
        """
        if not self._state.etcd_available:
            await self.search_nodes()
        self.update_endpoints()
        search = self._state.etcd_search
        return _describe_successor(search) if search.successor else None

    async def trust_node(self, node: str) -> None:
        """Follow the etcd on this node, if it has a later revision."""
        self._trusted_node = node
        await self.search_nodes()

    async def close(self) -> None:
        await self._client.close()


async def _probe_nodes(cluster: Cluster, nodes: list[str]) -> dict[str, Connection]:
    probes = (probe_port(cluster.nodes[node].address, cluster.etcd.client_port) for node in nodes)
    return dict(zip(nodes, await asyncio.gather(*probes), strict=True))


def _describe_successor(search: EtcdSearch) -> Cause:
    effect = (
        Message("this node follows it", "本节点将跟随它")
        if search.is_followed
        else Message("without certificates, this node does not follow it", "没有证书，本节点不会跟随它")
    )
    found = (
        Message("later replacements of nodes", "更新的节点替换记录")
        if search.replacements
        else name_revision(search.revision)
    )
    return Cause(Reason.ETCD_MOVED, Message("{} has {}; {}", "{} 上有{}；{}", search.successor, found, effect))
