"""Read and change the member list of etcd, at the nodes that `etcd.nodes` has at that moment."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_etcd_client_urls, get_etcd_peer_urls
from yrnode.model.cause import Cause
from yrnode.model.etcd_member import ActiveEtcdCluster, EtcdMemberOperation, EtcdMemberStep, PeerUrls
from yrnode.programs.etcd.etcd_database import UNDECIDED
from yrnode.store.credentials import Credentials
from yrnode.store.errors import StoreError, StoreUnavailable
from yrnode.store.etcd_member import EtcdMemberClient
from yrnode.store.keys import ClusterKeys


@dataclass(frozen=True)
class EtcdContext:
    """What the daemon gives the hooks of etcd."""

    credentials: Credentials
    """Already read, because a node may become a member while the event loop runs."""
    get_cluster: Callable[[], Cluster]
    """The running one, whose `etcd.nodes` may change."""
    has_current_nodes: Callable[[], bool]
    """Whether the other nodes have the same `etcd.nodes`."""
    find_successor: Callable[[], Awaitable[Cause | None]]
    """Returns a cause if another etcd has replaced the one of this node's revision."""


@dataclass(frozen=True)
class MemberList:
    client: EtcdMemberClient
    get_cluster: Callable[[], Cluster]
    node: str

    @property
    def peer_urls(self) -> PeerUrls:
        return get_etcd_peer_urls(self.get_cluster())

    async def find_active_cluster(self, *, include_own: bool) -> ActiveEtcdCluster | None:
        """Return None without a quorum. A cluster that has data of this yrnode cluster is preferred."""
        cluster = self.get_cluster()
        keys = ClusterKeys(cluster.cluster)
        urls = {node: url for node, url in get_etcd_client_urls(cluster).items() if include_own or node != self.node}
        found = await asyncio.gather(
            *(self.client.get_active_cluster(node, url, keys.etcd_data_id) for node, url in urls.items())
        )
        return max(filter(None, found), key=lambda active: bool(active.etcd_data_id), default=None)

    async def read_cluster_version(self) -> str:
        """Return etcd's cluster version, or an empty string if no member reports one."""
        urls = get_etcd_client_urls(self.get_cluster()).values()
        answers = await asyncio.gather(*map(self.client.read_versions, urls))
        return next((answer.cluster for answer in answers if answer.cluster not in UNDECIDED), "")

    async def list_responding_members(self, active: ActiveEtcdCluster) -> frozenset[int]:
        """Return the IDs of those that run although `etcd.nodes` does not have them."""
        former = [member for member in active.members if not member.find_node(self.peer_urls)]
        replies = await asyncio.gather(*(self.client.query_peer_port(member.peer_urls[0]) for member in former))
        pairs = zip(former, replies, strict=True)
        return frozenset(member.id for member, reply in pairs if reply and reply.cluster_id == active.cluster_id)

    async def change_members(self, active: ActiveEtcdCluster, step: EtcdMemberStep) -> int:
        """Return the ID of the member that was added, or 0. Raises StoreError."""
        urls = get_etcd_client_urls(self.get_cluster())
        if not {active.node, self.node} <= urls.keys():
            raise StoreUnavailable("etcd.nodes has just changed")
        url = urls[active.node]
        match step.operation:
            case EtcdMemberOperation.ADD_MEMBER:
                return await self.client.add_learner(url, self.peer_urls[self.node])
            case EtcdMemberOperation.REMOVE_MEMBER:
                await self.client.remove_member(url, step.member_id)
            case EtcdMemberOperation.UPDATE_MEMBER:
                await self.client.update_member(url, step.member_id, self.peer_urls[self.node])
            case EtcdMemberOperation.PROMOTE_MEMBER:
                await self._promote_member([other for node, other in urls.items() if node != self.node], step)
        return 0

    async def _promote_member(self, urls: list[str], step: EtcdMemberStep) -> None:
        """Try the promotion at each member in turn.

        With users, only the leader accepts it: the others forward it without the login.
        """
        errors = []
        for url in urls:
            try:
                return await self.client.promote_member(url, step.member_id)
            except StoreError as e:
                errors.append(e)
        raise errors[0]
