"""Read the traffic, the NPUs and the host checks of other nodes through their peer API, and only on demand."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Collection
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, Generic, TypeVar

import aiohttp

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_node_groups, list_node_servers
from yrnode.config.ports import find_peer_port
from yrnode.model.json_text import parse_json
from yrnode.model.message import Message
from yrnode.model.npu import NodeNpus
from yrnode.model.restart_check import RestartCheck, RestartQuery
from yrnode.model.traffic import NodeTraffic
from yrnode.model.traffic_check import RelayEvidence
from yrnode.programs.base.checks.http import describe_request_error
from yrnode.store import codec
from yrnode.store.credentials import Credentials, ReloadingContext
from yrnode.store.http_responses import MAX_PAGE_BYTES, read_at_most
from yrnode.util.timing import run_with_timeout

NO_CERTIFICATES = Message("other nodes are reached only with certificates", "有证书才能访问其他节点")
NOT_REPORTING = Message("yrnode does not report there", "该节点的 yrnode 未上报状态")
TIMEOUT_S = 1.5
"""The timeout for all nodes together, because `yrnode status` waits for them."""
EVIDENCE_TIMEOUT_S = 5.0
RESTART_CHECK_TIMEOUT_S = 5.0
NODES_AT_ONCE = 32
MIN_PERIOD_S = 4.0
PERIOD_PER_NODE_S = 0.1
"""Each node costs the event loop a TLS handshake, however many clients ask."""


T = TypeVar("T")


class _FailedRequest(Message):
    """Why a node has not responded this time. Any other problem lasts."""


@dataclass(frozen=True)
class _PeerRequest(Generic[T]):
    """A request to the peer API of other nodes. `kind`: the type of its response. With a `body`, it is a POST."""

    path: str
    kind: type[T]
    timeout_s: float
    body: object = None


_TRAFFIC = _PeerRequest("/traffic", NodeTraffic, TIMEOUT_S)
_NPUS = _PeerRequest("/npus", NodeNpus, TIMEOUT_S)


@dataclass
class _RecentResponses:
    """The last ones to a request, by node."""

    responses: dict[str, Any] = field(default_factory=dict)
    read_at: float = -math.inf
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


def compute_period_s(nodes: int) -> float:
    return max(MIN_PERIOD_S, PERIOD_PER_NODE_S * nodes)


def _describe_gap(node: str, problem: str) -> RelayEvidence:
    return RelayEvidence(node, {}, str(problem), is_transient=isinstance(problem, _FailedRequest))


class PeerTraffic:
    def __init__(self, node: str, http: aiohttp.ClientSession, credentials: Credentials) -> None:
        self._node = node
        self._http = http
        self._context = credentials.client_context() if credentials.cert else None
        self._slots = asyncio.Semaphore(NODES_AT_ONCE)
        self._recent: dict[str, _RecentResponses] = defaultdict(_RecentResponses)

    async def read_reports(self, cluster: Cluster, absent: Collection[str]) -> dict[str, NodeTraffic | str]:
        """Return the traffic report of each other node with an API server or a relay, or why there is none."""
        relays = cluster.router.all_nodes if cluster.router and cluster.router.relay else ()
        others = (node for node in cluster.nodes if node != self._node)
        nodes = [n for n in others if n in relays or any(s.port for s in list_node_servers(cluster, n))]
        return await self._read_recent(cluster, nodes, absent, _TRAFFIC)

    async def read_npus(self, cluster: Cluster, absent: Collection[str]) -> dict[str, NodeNpus | str]:
        """Return the NPU report of each other node with a rank, or why there is none."""
        nodes = [node for node in cluster.nodes if node != self._node and list_node_groups(cluster, node)]
        return await self._read_recent(cluster, nodes, absent, _NPUS)

    async def read_evidence(
        self, cluster: Cluster, nodes: list[str], absent: Collection[str], query: object
    ) -> list[RelayEvidence]:
        """Return what the relays of these nodes show for a `TrafficQuery`."""
        request = _PeerRequest("/traffic-check", RelayEvidence, EVIDENCE_TIMEOUT_S, query)
        responses = await self._read_present(cluster, nodes, absent, request)
        return [_describe_gap(n, found) if isinstance(found, str) else found for n, found in responses.items()]

    async def read_restart_checks(
        self, cluster: Cluster, nodes: list[str], absent: Collection[str], query: RestartQuery
    ) -> dict[str, RestartCheck]:
        """Let these nodes check their hosts."""
        request = _PeerRequest("/restart-check", RestartCheck, RESTART_CHECK_TIMEOUT_S, asdict(query))
        responses = await self._read_present(cluster, nodes, absent, request)
        return {
            n: RestartCheck(gap=str(found)) if isinstance(found, str) else found for n, found in responses.items()
        }

    async def _read_present(
        self, cluster: Cluster, nodes: list[str], absent: Collection[str], request: _PeerRequest[T]
    ) -> dict[str, T | str]:
        present = [node for node in nodes if node in cluster.nodes and node not in absent]
        responses = await self._read_nodes(cluster, present, request)
        return {node: responses.get(node, NOT_REPORTING) for node in nodes}

    async def _read_recent(
        self, cluster: Cluster, nodes: list[str], absent: Collection[str], request: _PeerRequest[T]
    ) -> dict[str, T | str]:
        """Send the request at most once in a period, however many clients ask."""
        if self._context is None:
            return dict.fromkeys(nodes, NO_CERTIFICATES)
        recent = self._recent[request.path]
        async with recent.lock:
            if time.monotonic() - recent.read_at >= compute_period_s(len(nodes)):
                recent.responses = await self._read_nodes(cluster, [n for n in nodes if n not in absent], request)
                recent.read_at = time.monotonic()
        return {node: recent.responses.get(node, NOT_REPORTING) for node in nodes}

    async def _read_nodes(self, cluster: Cluster, nodes: list[str], request: _PeerRequest[T]) -> dict[str, T | str]:
        if (context := self._context) is None:
            return dict.fromkeys(nodes, NO_CERTIFICATES)

        async def read(node: str) -> T | str:
            try:
                sending = self._send(cluster, node, context, request)
                return await run_with_timeout(sending, request.timeout_s)
            except (aiohttp.ClientError, asyncio.TimeoutError, ValueError) as e:
                return _FailedRequest("{}", "{}", describe_request_error(e))

        try:
            await run_with_timeout(context.reload(), TIMEOUT_S)
        except (OSError, asyncio.TimeoutError) as e:
            return dict.fromkeys(
                nodes, Message("etcd.tls cannot be used: {}", "无法使用 etcd.tls：{}", describe_request_error(e))
            )
        return dict(zip(nodes, await asyncio.gather(*map(read, nodes)), strict=True))

    async def _send(
        self, cluster: Cluster, node: str, context: ReloadingContext, request: _PeerRequest[T]
    ) -> T | str:
        if (port := find_peer_port(cluster, node)) is None:
            return Message(
                "a component there uses the default port of api.peer_port",
                "该节点有组件占用了 api.peer_port 的默认端口",
            )
        url = f"https://{cluster.nodes[node].address}:{port}{request.path}"
        send = self._http.get if request.body is None else partial(self._http.post, json=request.body)
        async with self._slots, send(url, ssl=context, allow_redirects=False) as response:
            # One certificate may be valid for all nodes.
            if response.headers.get("Yrnode-Node") != f"{cluster.cluster}/{node}":
                return Message("another program responds on api.peer_port", "api.peer_port 上响应的是其他程序")
            if response.status != 200:
                return _FailedRequest("HTTP {}", "HTTP {}", response.status)
            return codec.load_record(request.kind, parse_json(await read_at_most(response, MAX_PAGE_BYTES)))
