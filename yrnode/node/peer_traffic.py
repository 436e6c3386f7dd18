"""Read the traffic of other nodes through their peer API, and only on demand."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_node_servers
from yrnode.config.ports import find_peer_port
from yrnode.model.json_text import parse_json
from yrnode.model.traffic import NodeTraffic
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.store import codec
from yrnode.store.credentials import Credentials, ReloadingContext
from yrnode.store.http_responses import MAX_PAGE_BYTES, read_at_most
from yrnode.timing import run_with_timeout

NO_CERTIFICATES = "other nodes are reached only with the certificates of etcd.tls"
TIMEOUT_S = 1.5
"""For all nodes together, because `yrnode status` waits for them."""
NODES_AT_ONCE = 32
MIN_PERIOD_S = 4.0
PERIOD_PER_NODE_S = 0.1
"""Each node costs the event loop a TLS handshake, however many clients ask."""


def compute_period_s(nodes: int) -> float:
    return max(MIN_PERIOD_S, PERIOD_PER_NODE_S * nodes)


class PeerTraffic:
    def __init__(self, node: str, http: aiohttp.ClientSession, credentials: Credentials) -> None:
        self._node = node
        self._http = http
        self._context = credentials.client_context() if credentials.cert else None
        self._lock = asyncio.Lock()
        self._slots = asyncio.Semaphore(NODES_AT_ONCE)
        self._reports: dict[str, NodeTraffic | str] = {}
        self._read_at = -math.inf

    async def read_reports(self, cluster: Cluster, absent: Collection[str]) -> dict[str, NodeTraffic | str]:
        """By other node with an API server or a relay: its report, or why there is none."""
        relays = cluster.router.all_nodes if cluster.router and cluster.router.relay else ()
        others = (node for node in cluster.nodes if node != self._node)
        nodes = [n for n in others if n in relays or any(s.port for s in list_node_servers(cluster, n))]
        if self._context is None:
            return dict.fromkeys(nodes, NO_CERTIFICATES)
        async with self._lock:
            if time.monotonic() - self._read_at >= compute_period_s(len(nodes)):
                self._reports = await self._read_nodes(cluster, [n for n in nodes if n not in absent], self._context)
                self._read_at = time.monotonic()
        return {node: self._reports.get(node, "yrnode does not report there") for node in nodes}

    async def _read_nodes(
        self, cluster: Cluster, nodes: list[str], context: ReloadingContext
    ) -> dict[str, NodeTraffic | str]:
        async def read(node: str) -> NodeTraffic | str:
            try:
                return await run_with_timeout(self._request_report(cluster, node, context), TIMEOUT_S)
            except (aiohttp.ClientError, asyncio.TimeoutError, ValueError) as e:
                return describe_request_error(e)

        try:
            await run_with_timeout(context.reload(), TIMEOUT_S)
        except (OSError, asyncio.TimeoutError) as e:
            return dict.fromkeys(nodes, f"etcd.tls cannot be used: {describe_request_error(e)}")
        return dict(zip(nodes, await asyncio.gather(*map(read, nodes)), strict=True))

    async def _request_report(self, cluster: Cluster, node: str, context: ReloadingContext) -> NodeTraffic | str:
        if (port := find_peer_port(cluster, node)) is None:
            return "a component there uses the default port of api.peer_port"
        url = f"https://{cluster.nodes[node].address}:{port}/traffic"
        async with self._slots, self._http.get(url, ssl=context, allow_redirects=False) as response:
            # One certificate may be valid for all nodes.
            if response.headers.get("Yrnode-Node") != f"{cluster.cluster}/{node}":
                return "another program responds on api.peer_port"
            if response.status != 200:
                return "yrnode is older than 0.3.0 there" if response.status == 404 else f"HTTP {response.status}"
            return codec.load_record(NodeTraffic, parse_json(await read_at_most(response, MAX_PAGE_BYTES)))
