"""Compare the files of a KV pool of Mooncake or memcache with the services that run it.

These are only warnings, because the master and the providers may run outside the cluster.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from yrnode.config import kv_pools
from yrnode.config.cluster import Cluster
from yrnode.config.kv_pools import (
    CLIENT_VARIABLES,
    MASTER_VARIABLE,
    META_VARIABLE,
    MOONCAKE,
    SEGMENT_VARIABLE,
    Endpoint,
    Master,
    PoolFile,
)
from yrnode.config.layout import list_node_services
from yrnode.config.port_filter import has_filter
from yrnode.config.ports import list_node_ports
from yrnode.config.yaml import format_key_path
from yrnode.model.layout import SERVICE, name_service
from yrnode.model.spec import ComponentSpec
from yrnode.process.paths import open_regular
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.preflight.rank_setup import read_rank_setup

NAME = "KV pool"
ACCESS = "pool access"
_MAX_FILE_BYTES = 1 << 20


def read_pool_files(paths: Iterable[str]) -> dict[str, PoolFile]:
    """Read a pool's files, and return them by path. One that cannot be read is left out."""
    files = {}
    for path in filter(os.path.isabs, paths):
        try:
            with open_regular(Path(path).resolve()) as stream:
                files[path] = kv_pools.parse_pool_file(stream.read(_MAX_FILE_BYTES).decode(errors="replace"))
        except (OSError, RuntimeError):
            continue
    return files


def list_pool_hosts(spec: ComponentSpec) -> list[str]:
    """Return the hosts of the masters that a rank or a provider of memory uses."""
    named = (spec.env.get(MASTER_VARIABLE), kv_pools.parse_mooncake_flags(spec.argv).get("master_server_address"))
    masters = [kv_pools.parse_endpoint(text) for text in named if text]
    masters += (file.master for file in read_pool_files(kv_pools.list_pool_files([spec.env])).values())
    return [master.host for master in masters if master and not master.is_loopback]


def check_pool_files(context: PreflightContext) -> list[Finding]:
    found: list[Finding] = []
    for rank in context.select_specs("rank"):
        for pool in kv_pools.list_used_pools(read_rank_setup(rank).connectors):
            found += _check_client(context, pool, rank.env, f"groups.{rank.group}.env")
    specs = {spec.name: spec for spec in context.select_specs(SERVICE)}
    for key, service in list_node_services(context.host.cluster, context.host.node).items():
        if spec := specs.get(name_service(key, service.part_of)):
            found += _check_service(context, key, spec)
    return list(dict.fromkeys(found))


def check_pool_access(context: PreflightContext) -> list[Finding]:
    """Warn that a pool has no access keys, unless it is behind the port filter or the file trusts the network."""
    cluster = context.host.cluster
    connectors = (read_rank_setup(rank).connectors for rank in context.select_specs("rank"))
    pools = sorted({pool for each in connectors for pool in kv_pools.list_used_pools(each)})
    pools = [pool for pool in pools if not (has_filter(cluster) and _list_master_places(cluster, pool))]
    if not pools or cluster.network.trusted:
        return []
    message = f"every host can read and change the blocks in {' and '.join(pools)}: it has no access keys"
    return [Finding.warning(ACCESS, message, advice="let a firewall keep other hosts from the pool's ports")]


def _warn(message: str, advice: str) -> Finding:
    return Finding.warning(NAME, message, advice=advice)


def _warn_of_unreadable(variable: str, path: str) -> Finding:
    advice = "create it as in the pool's guide" if os.path.isabs(path) else "use its absolute path"
    return _warn(f"cannot read {path}, which {variable} names", advice)


def _check_client(context: PreflightContext, pool: str, env: Mapping[str, str], key: str) -> Iterator[Finding]:
    """Check the file of a rank or a provider. `key`: where its variables are set."""
    variable = CLIENT_VARIABLES[pool]
    if not (path := env.get(variable)):
        yield _warn(f"{variable} is not set, and {pool} needs it", f"set it in {key} to the path of the pool's file")
        return
    if not (file := read_pool_files([path]).get(path)):
        yield _warn_of_unreadable(variable, path)
        return
    services = context.host.cluster.services.values()
    has_provider = any(kv_pools.find_provider_pool(service.argv) == pool for service in services)
    source, lends_memory = path, file.lends_memory
    if pool == MOONCAKE and (size := env.get(SEGMENT_VARIABLE)):
        source, lends_memory = SEGMENT_VARIABLE, not kv_pools.is_zero_size(size)
    if not lends_memory and not has_provider:
        advice = "add the guide's standalone provider to services, unless it runs outside the cluster"
        yield _warn(f"{source} gives the pool no memory, and no service provides any", advice)
    if pool == MOONCAKE and MASTER_VARIABLE in env:
        yield from _compare_with_master(context, pool, MASTER_VARIABLE, kv_pools.parse_endpoint(env[MASTER_VARIABLE]))
    else:
        yield from _compare_with_master(context, pool, path, file.master)


def _compare_with_master(
    context: PreflightContext, pool: str, source: str, named: Endpoint | None
) -> Iterator[Finding]:
    """Warn if no master runs at the named address.

    `source`: the file or the key that has this address for the master.
    """
    cluster = context.host.cluster
    if named is None:
        return
    host = context.host.address if named.is_loopback else named.host
    is_name = not host.replace(".", "").isdecimal()
    places = _list_master_places(cluster, pool)
    if places and not any((is_name or host == address) and port in (None, named.port) for address, port in places):
        address, port = places[0]
        message = f"{source} names the master {named}, but it runs at {address}" + (f":{port}" if port else "")
        yield _warn(message, "correct it there, or change the master's service")


def _list_master_places(cluster: Cluster, pool: str) -> list[tuple[str, int | None]]:
    """List the addresses and ports. A port is None if only a file on the master's node has it."""
    places = []
    for service in cluster.services.values():
        master = kv_pools.describe_master(service.argv, service.env, {})
        if master and master.pool == pool:
            port = master.rpc.port if master.rpc else None
            places += [(cluster.nodes[node].address, port) for node in service.nodes]
    return places


def _check_service(context: PreflightContext, key: str, spec: ComponentSpec) -> Iterator[Finding]:
    provided = kv_pools.find_provider_pool(spec.argv)
    if provided == MOONCAKE:
        named = kv_pools.parse_mooncake_flags(spec.argv).get("master_server_address", "")
        yield from _compare_with_master(context, provided, f"services.{key}.argv", kv_pools.parse_endpoint(named))
    elif provided:
        yield from _check_client(context, provided, spec.env, f"services.{key}.env")
    path = spec.env.get(META_VARIABLE) if kv_pools.find_master_pool(spec.argv) == kv_pools.MEMCACHE else None
    # Without a file, the MetaService uses its defaults.
    files = read_pool_files([path]) if path else {"": kv_pools.parse_pool_file("")}
    if path and not files:
        yield _warn_of_unreadable(META_VARIABLE, path)
    elif master := kv_pools.describe_master(spec.argv, spec.env, files):
        yield from _check_master(context, key, master, path)


def _check_master(context: PreflightContext, key: str, master: Master, path: str | None) -> Iterator[Finding]:
    """Check the master's ports, address and health check. `path`: of the MetaService's file."""
    cluster, node = context.host.cluster, context.host.node
    source = f"services.{key}.argv" if master.pool == MOONCAKE else path or f"a file that {META_VARIABLE} names"
    others = [use for use in list_node_ports(cluster, node) if use.path[:2] != ("services", key)]
    for endpoint in filter(None, (master.rpc, master.http)):
        if use := next((use for use in others if use.first <= endpoint.port <= use.last), None):
            message = f"port {endpoint.port} of service {key} is used by {use.what} too"
            yield _warn(message, f"change it in {source}, or change {format_key_path(use.path)}")
            master = replace(master, http=None) if endpoint is master.http else master
    if path and master.rpc and master.rpc.is_loopback and len(cluster.nodes) > 1:
        message = f"{path} has the address {master.rpc}, which other nodes cannot reach"
        yield _warn(message, f"use {context.host.address}")
    elif path:
        yield from _compare_with_master(context, master.pool, path, master.rpc)
    service = cluster.services[key]
    ports = [endpoint.port for endpoint in (master.rpc, master.http) if endpoint]
    if master.health_url and service.port not in ports:
        message = f"service {key} has no check on port {' or '.join(map(str, ports))}, where it listens"
        yield _warn(message, f"set services.{key}.check: {master.health_url}")
