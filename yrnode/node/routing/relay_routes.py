"""Describe the models and ranks among which this node's relay chooses."""

from __future__ import annotations

from collections.abc import Collection

from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import ConnectorKind
from yrnode.config.layout import Server, get_server_url, list_group_servers
from yrnode.config.routed_groups import list_answering_groups, list_pipelines
from yrnode.config.router import Router
from yrnode.config.served_models import list_request_names
from yrnode.model.derived import derive_once
from yrnode.model.routing import Backend, Role
from yrnode.programs.vllm.spec.capacity import compute_capacity, compute_max_load
from yrnode.programs.vllm.spec.cors import read_cors_rules
from yrnode.programs.vllm.spec.decode_ranks import list_group_connectors
from yrnode.relay.protocol.messages import CorsRules, RelayBackend, RelayRoutes

VLLM_ROUTER_TIMEOUT_S = 1800
"""The default of its flag `--request-timeout-secs`."""


def build_routes(cluster: Cluster, backends: Collection[Backend] | None) -> RelayRoutes:
    """Return the models and ranks that the relay routes to.

    `cluster`: with the revisions that run. `backends`: see `FactView.relay_backends`.
    """
    routes = _describe_groups(cluster)
    if backends is None:
        return routes
    routes = {**routes, "backends": _describe_backends(cluster, backends, Role.REGULAR)}
    if cluster.router is not None and cluster.router.hands_off:
        routes["stage_backends"] = _describe_backends(cluster, backends, Role.PREFILL, Role.DECODE)
    return routes


def _describe_backends(cluster: Cluster, backends: Collection[Backend], *roles: Role) -> list[RelayBackend]:
    servers = _describe_servers(cluster)
    selected = (backend for backend in backends if backend.role in roles)
    # A rank that leaves may be missing from the revisions that run.
    return [servers.get((each.group, each.url)) or {"url": each.url, "group": each.group} for each in selected]


@derive_once
def _describe_servers(cluster: Cluster) -> dict[tuple[str, str], RelayBackend]:
    """Describe each server with a port, by its group and URL."""
    servers = (server for name, group in cluster.groups.items() for server in list_group_servers(name, group))
    backends = (_describe_server(cluster, server) for server in servers if server.port)
    return {(backend["group"], backend["url"]): backend for backend in backends}


def _describe_server(cluster: Cluster, server: Server) -> RelayBackend:
    group = cluster.groups[server.group]
    stores = (connector for connector in list_group_connectors(group) if connector.kind is ConnectorKind.STORE)
    backend: RelayBackend = {
        "url": get_server_url(cluster, server),
        "group": server.group,
        "rank": server.name,
        "capacity": compute_capacity(server, group),
        "has_external_cache": any(store.reads_cache for store in stores),
    }
    if max_load := compute_max_load(cluster, server):
        backend["max_load"] = max_load
    return backend


@derive_once
def _describe_groups(cluster: Cluster) -> RelayRoutes:
    if cluster.router is None:
        return {}
    answering = list_answering_groups(cluster)
    return {
        "models": {name: list_request_names(cluster, cluster.groups[name]) for name in answering},
        "router_kind": cluster.router.kind,
        "router_timeout_s": _read_timeout_s(cluster.router),
        "has_stages": any(len(pipeline) > 1 for pipeline in list_pipelines(cluster)),
        "has_custom_router": cluster.router.kind == "command" or cluster.router.validates_keys,
        # Another router has rules of its own.
        "cors_rules": _list_cors_rules(cluster, answering) if cluster.router.kind == "relay" else [],
    }


def _list_cors_rules(cluster: Cluster, names: Collection[str]) -> list[CorsRules]:
    """List the different rules of the groups' servers, or none if those of any server are unknown."""
    found: list[CorsRules] = []
    servers = (server for name in names for server in list_group_servers(name, cluster.groups[name]) if server.port)
    for server in servers:
        rules = read_cors_rules(server, cluster.groups[server.group])
        if rules is None:
            return []
        if rules not in found:
            found.append(rules)
    return found


def _read_timeout_s(router: Router) -> float:
    seconds = str(router.args.get("request-timeout-secs", VLLM_ROUTER_TIMEOUT_S))
    return float(seconds) if router.kind == "vllm-router" and seconds.isdecimal() else 0.0
