"""Which clusters filter their inner ports, and what a node's filter leaves open."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from urllib.parse import urlsplit

from yrnode.config import kv_pools, layout
from yrnode.config.arguments import merge_node_args
from yrnode.config.cluster import Cluster
from yrnode.config.service import Service
from yrnode.model.versions import is_before

FILTER_COMMAND = "yrnode apply --filter --rollout"
"""The command that turns on the filter in an existing cluster."""
OPEN_PORTS = "every host can use the inner ports of the ranks and the cache, which have no authentication"
FILTER_GROUPS = range(0x7000_0000, 0x7F00_0000)
"""The group IDs that mark the filtered processes. Neither systemd nor `useradd` gives these to users."""
_GROUPS_PER_NODE = 0x1000


def listens_beyond_loopback(cluster: Cluster) -> bool:
    return not all(layout.is_loopback(str(host)) for host in _list_listen_hosts(cluster) if host)


def _list_listen_hosts(cluster: Cluster) -> Iterator[object]:
    yield from (node.address for node in cluster.nodes.values())
    yield from (cluster.router.relay_host, cluster.router.address) if cluster.router else ()
    yield from (merge_node_args(group, node).get("host") for group in cluster.groups.values() for node in group.ranks)


def has_filter(cluster: Cluster) -> bool:
    return cluster.network.filter and listens_beyond_loopback(cluster)


def is_left_unfiltered(cluster: Cluster) -> bool:
    """Whether other hosts reach the inner ports, and the file does not state that this is intended."""
    network = cluster.network
    is_written = network.trusted or "filter" in network.model_fields_set
    return not network.filter and not is_written and listens_beyond_loopback(cluster)


def leave_unfiltered(cluster: Cluster) -> Cluster:
    """Return the cluster with the default of one that has run without the filter (`Revision.is_filtered`).

    The move to datasystem 0.10 ends that, because its coordinator has no authentication.
    """
    network, version = cluster.network, cluster.datasystem.version
    if "filter" in network.model_fields_set or (version and not is_before(version, "0.10.0")):
        return cluster
    unfiltered = network.model_construct(network.model_fields_set, **{**dict(network), "filter": False})
    return cluster.model_copy(update={"network": unfiltered})


def select_filter_setting(cluster: Cluster) -> dict[str, bool]:
    """Return the setting by which a rollout sees that a target's processes need the filter's group ID."""
    return {"network.filter": True} if has_filter(cluster) else {}


def has_inner_ports(service: Service) -> bool:
    """Whether a service belongs to a group or to a KV pool. Other services are the operator's own programs."""
    return bool(
        service.part_of or kv_pools.find_master_pool(service.argv) or kv_pools.find_provider_pool(service.argv)
    )


def get_node_groups(cluster: str, node: str) -> range:
    """Return the group IDs of one node. They differ between the nodes and clusters that share a host."""
    firsts = FILTER_GROUPS[::_GROUPS_PER_NODE]
    first = firsts[zlib.crc32(f"{cluster}/{node}".encode()) % len(firsts)]
    return range(first, first + _GROUPS_PER_NODE)


def get_table_name(cluster: str, node: str) -> str:
    """Return the name of a node's table in the family `inet` of nftables."""
    return f"yrnode_ports_{get_node_groups(cluster, node).start:x}"


def list_open_ports(cluster: Cluster, node: str) -> set[int]:
    """List the node's ports that stay reachable: the endpoint, and the ranks' own HTTP ports."""
    groups = layout.list_node_groups(cluster, node)
    servers = (server for name in groups for server in layout.list_group_servers(name, cluster.groups[name], node))
    ports = {server.port for server in servers if server.port}
    return ports | {cluster.router.port} if cluster.router else ports


def list_etcd_hosts(cluster: Cluster) -> list[str]:
    """List the names or addresses of an external etcd."""
    return [urlsplit(url).hostname or "" for url in layout.list_etcd_endpoints(cluster) if cluster.etcd.external]
