"""Reject a change of `etcd.nodes` that the running etcd cannot follow safely."""

from __future__ import annotations

import asyncio

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_etcd_client_urls, get_etcd_peer_urls, list_etcd_nodes
from yrnode.model.errors import RequestRejected, UsageError
from yrnode.model.snapshot import Snapshot
from yrnode.policy.components import etcd_nodes as policy
from yrnode.programs.etcd.preflight_version import LAST_LOSSY, can_lose_data
from yrnode.store.connect import load_credentials
from yrnode.store.etcd_member import EtcdMemberClient

ATTEMPTS = 3


async def reject_unsafe_members(old: Cluster, new: Cluster, file: str, snapshot: Snapshot) -> None:
    """Raise UsageError if `etcd.nodes` changes unsafely.

    It is compared with etcd's own member list, because an earlier change may not be complete.
    """
    nodes = list_etcd_nodes(new)
    if list_etcd_nodes(old) == nodes:
        return
    if problem := policy.find_unsafe_change(await _list_voters(old, snapshot), nodes, snapshot):
        raise UsageError(f"{file}: etcd.nodes: {problem}")


async def list_version_warnings(old: Cluster, new: Cluster) -> list[str]:
    """Warn about a version of etcd that can lose data, when members are added.

    It is no reason to reject them: `yrnode run` accepts them too.
    """
    if len(list_etcd_nodes(new)) <= len(list_etcd_nodes(old)):
        return []
    urls = get_etcd_client_urls(old)
    client = EtcdMemberClient(await asyncio.to_thread(load_credentials, old))
    try:
        versions = [found.member for found in await asyncio.gather(*map(client.read_versions, urls.values()))]
    finally:
        await client.close()
    risk = f"several members of it can lose committed data when they are killed; use one after {LAST_LOSSY}"
    found = ((node, version) for node, version in zip(urls, versions, strict=True) if can_lose_data(version))
    return [f"etcd on {node} is {version}: {risk}" for node, version in found][:1]


async def _list_voters(cluster: Cluster, snapshot: Snapshot) -> list[str]:
    peer_urls = get_etcd_peer_urls(cluster)
    ready = [url for node, url in peer_urls.items() if policy.is_member_ready(node, snapshot)]
    client = EtcdMemberClient(await asyncio.to_thread(load_credentials, cluster))
    try:
        for url in (ready or list(peer_urls.values())) * ATTEMPTS:
            if (reply := await client.query_peer_port(url)) and reply.members:
                return [m.find_node(peer_urls) or m.label for m in reply.members if not m.is_learner]
    finally:
        await client.close()
    raise RequestRejected("apply: no etcd member responds on etcd.peer_port; nothing was changed")
