"""The ranks of other nodes for `yrnode verify --all`. The daemon of each node sends the requests to its own ranks,
because only that node has their API key and can reach their Unix sockets."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from yrnode.cli.peer_client import PeerClient, PeerError
from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_node_servers
from yrnode.explain.status.cache_stats import CacheCounts
from yrnode.programs.vllm.client.cache_verification import PromptResult
from yrnode.programs.vllm.client.verification import NOT_REACHED, TIMEOUT_S, RankReport

STEP_TIMEOUT_S = 2 * TIMEOUT_S + 10.0
"""The check of a rank has two requests."""
T = TypeVar("T")


@dataclass(frozen=True)
class RemoteRank:
    """A `RankTester`. `gaps`: by node, why it was not reached; all ranks share it, and skip these nodes."""

    name: str
    group: str
    node: str
    client: PeerClient
    gaps: dict[str, str]

    async def check(self) -> RankReport:
        report = await self._request_step("check", RankReport)
        return report or RankReport(self.name, NOT_REACHED, "not tested", group=self.group)

    async def read_counts(self) -> CacheCounts | None:
        return await self._request_step("counts", CacheCounts)

    async def send_prompt(self, seed: int, words: int, timeout_s: float) -> PromptResult:
        query = {"seed": seed, "words": words, "timeout_ms": round(1000 * timeout_s)}
        return await self._request_step("prompt", PromptResult, **query) or PromptResult(error=NOT_REACHED)

    async def _request_step(self, step: str, kind: type[T], **query: Any) -> T | None:
        return await asyncio.to_thread(self._post, f"/verify/{step}", kind, query)

    def _post(self, path: str, kind: type[T], query: dict[str, Any]) -> T | None:
        if self.node in self.gaps:
            return None
        try:
            answer = self.client.post(self.node, path, STEP_TIMEOUT_S, name=self.name, **query)
            return None if answer is None else TypeAdapter(kind).validate_python(answer)
        except PeerError as e:
            self.gaps[self.node] = e.reason
        except ValidationError:
            self.gaps[self.node] = "its answer is invalid; it may run another version of yrnode"
        return None


def list_remote_ranks(cluster: Cluster, own_node: str, gaps: dict[str, str]) -> list[RemoteRank]:
    """UsageError if there are some, and the cluster has no certificates."""
    servers = [server for node in cluster.nodes if node != own_node for server in list_node_servers(cluster, node)]
    if not servers:
        return []
    client = PeerClient(cluster, "verify --all", "run yrnode verify on each node")
    return [RemoteRank(server.name, server.group, server.node, client, gaps) for server in servers]
