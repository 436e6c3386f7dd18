"""The flags by which the servers of a group find each other and divide its ranks."""

from __future__ import annotations

from typing import Any

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import Server
from yrnode.model.spec import RPC_PORT_PLACEHOLDER


def derive_parallel_arguments(cluster: Cluster, server: Server, group: Group) -> dict[str, Any]:
    size = layout.get_data_parallel_size(group)
    address = layout.get_head_address(cluster, group)
    args: dict[str, Any] = {}
    if size > 1:
        args["data-parallel-size"] = str(size)
        args["data-parallel-address"] = address
        args["data-parallel-rpc-port"] = str(group.rpc_port or RPC_PORT_PLACEHOLDER)
        args |= _derive_balancing(server, group)
    if layout.is_spread_by_vllm(group):
        args["nnodes"] = str(size * group.nodes_per_rank)
        args["node-rank"] = str(server.first_rank * group.nodes_per_rank + server.part)
        args["master-addr"] = address
    return args


def _derive_balancing(server: Server, group: Group) -> dict[str, Any]:
    if group.mode == "external":
        return {"data-parallel-rank": str(server.first_rank)}
    args: dict[str, Any] = {"data-parallel-size-local": str(server.rank_count)}
    if server.port is not None:
        # Only a single API server can count all requests in flight.
        args["api-server-count"] = "1"
    if server.port is None or group.mode == "hybrid":
        args["data-parallel-start-rank"] = str(server.first_rank)
    if group.mode == "hybrid":
        args["data-parallel-hybrid-lb"] = True
    return args


def list_engine_ranks(server: Server, group: Group) -> tuple[int, ...]:
    """Return the ranks that requests must name: all of the group for the head of headless servers, else the server's
    own. Empty if its API server has only one engine.
    """
    size = layout.get_data_parallel_size(group)
    if (size if group.mode == "headless" else server.rank_count) == 1:
        return ()
    if group.mode == "headless" and server.port is not None:
        return tuple(range(size))
    return tuple(range(server.first_rank, server.first_rank + server.rank_count))
