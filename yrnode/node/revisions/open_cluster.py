"""Find out whether a node with an empty disk joins a cluster that runs without certificates.

Its file is like that of a new cluster, which must not start without them. Only the other nodes show the difference.
Any user of a node can answer without TLS, so that does not count while a member has it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_etcd_client_url, is_loopback, list_etcd_nodes
from yrnode.model.revision import CurrentRevision
from yrnode.store.etcd_member import TIMEOUT_S, EtcdMemberClient
from yrnode.store.keys import ClusterKeys
from yrnode.util.timing import run_with_timeout, wait_for_event

SEARCH_S = 6.0
"""How long a starting daemon searches. The others may be starting too."""
PERIOD_S = 0.5
_ETCD_REQUEST = b"POST /v3/"


def has_open_etcd(cluster: Cluster) -> bool:
    """Return whether an etcd without TLS has a revision of this cluster. `cluster`: without its mark. Blocks."""
    return asyncio.run(_read_nodes(cluster)) and not asyncio.run(_has_member_with_tls(cluster))


def find_open_cluster(cluster: Cluster, node: str) -> bool:
    """Wait for such an etcd, or for a daemon that calls this node's missing member without TLS. Blocks."""
    return asyncio.run(_search(cluster, node)) and not asyncio.run(_has_member_with_tls(cluster))


async def _has_member_with_tls(cluster: Cluster) -> bool:
    # This node has no CA to verify with, and sends nothing.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

    async def has_tls(node: str) -> bool:
        connecting = asyncio.open_connection(cluster.nodes[node].address, cluster.etcd.client_port, ssl=context)
        try:
            _, writer = await run_with_timeout(connecting, TIMEOUT_S)
        except (OSError, asyncio.TimeoutError) as e:
            # With TLS 1.2, the member rejects a client without a certificate during the handshake.
            return isinstance(e, ssl.SSLError) and "ALERT" in str(e.reason)
        writer.transport.abort()
        return True

    return any(await asyncio.gather(*map(has_tls, list_etcd_nodes(cluster))))


async def _search(cluster: Cluster, node: str) -> bool:
    was_called = asyncio.Event()
    others = {each.address for name, each in cluster.nodes.items() if name != node}

    async def read_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.TimeoutError):
            request = await run_with_timeout(reader.readexactly(len(_ETCD_REQUEST)), PERIOD_S)
            if request == _ETCD_REQUEST and _may_be_node(writer.get_extra_info("peername")[0], others):
                was_called.set()

    with contextlib.ExitStack() as stack:
        if node in list_etcd_nodes(cluster):
            # If the port is in use, the host checks report that.
            with contextlib.suppress(OSError):
                address = cluster.nodes[node].address
                stack.callback((await asyncio.start_server(read_request, address, cluster.etcd.client_port)).close)
        deadline = time.monotonic() + SEARCH_S
        while not was_called.is_set() and time.monotonic() < deadline:
            if await _read_nodes(cluster):
                return True
            await wait_for_event(was_called, PERIOD_S)
    return was_called.is_set()


def _may_be_node(source: str, addresses: set[str]) -> bool:
    # Nodes that share a host all connect from 127.0.0.1.
    return source in addresses or (is_loopback(source) and any(map(is_loopback, addresses)))


async def _read_nodes(cluster: Cluster) -> bool:
    """Ask all nodes, because the members may have changed since the file was written."""
    client = EtcdMemberClient()
    key = ClusterKeys(cluster.cluster).current_revision

    async def has_revision(url: str) -> bool:
        # The version comes first, so that another searching node does not take this one for a running daemon.
        is_etcd = bool((await client.read_versions(url)).member)
        return is_etcd and await client.read_record(url, key, CurrentRevision) is not None

    try:
        return any(await asyncio.gather(*(has_revision(get_etcd_client_url(cluster, n)) for n in cluster.nodes)))
    finally:
        await client.close()
