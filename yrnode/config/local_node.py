"""Find out which node of the cluster this host is, and which network interface has its address."""

import contextlib
import os
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path

from yrnode.config.characters import describe_character, find_misleading_character
from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.layout import is_loopback
from yrnode.model.errors import UsageError
from yrnode.util.synced_files import replace_file

NAME_FILE = "node-name"

Interfaces = Mapping[str, tuple[str, ...]]


def list_interfaces() -> dict[str, tuple[str, ...]]:
    """Return the IPv4 addresses of this host by network interface."""
    import socket

    import psutil

    found: dict[str, tuple[str, ...]] = {}
    for label, entries in psutil.net_if_addrs().items():
        # A second address may have a label such as eth0:1, which is not an interface.
        nic = label.partition(":")[0]
        found[nic] = found.get(nic, ()) + tuple(e.address for e in entries if e.family == socket.AF_INET)
    return found


def list_own_addresses() -> list[str]:
    """Return the addresses from which this host may connect to another one.

    Interfaces with many addresses are last, because Kubernetes gives one those of all its services. An interface with
    only a link-local address is left out, because each container adds one.
    """
    import psutil

    by_interface = []
    for entries in psutil.net_if_addrs().values():
        own = [ip_address(e.address.partition("%")[0]) for e in entries if e.family.name in ("AF_INET", "AF_INET6")]
        if any(each.version == 4 or not each.is_link_local for each in own):
            by_interface.append(sorted(str(each) for each in own if not each.is_loopback))
    by_interface.sort(key=lambda addresses: (len(addresses), addresses))
    return list(dict.fromkeys(address for addresses in by_interface for address in addresses))


def identify_node(cluster: Cluster, name: str | None = None, *, prefer_saved: bool = False) -> str:
    """Return the node of `--node` or `YRNODE_NODE`, the one whose address this host has, or the one that ran here.

    `prefer_saved`: the last of these counts before the address. This reads `state_dir`, which may not respond.
    Raises UsageError with a list of the nodes if the name is unknown, or if no node or several nodes match.
    """
    if given := name or os.environ.get("YRNODE_NODE"):
        if given in cluster.nodes:
            return given
        source = "--node" if name else "YRNODE_NODE"
        if character := find_misleading_character(given):
            raise UsageError(f"{source} contains {describe_character(character[0])}")
        raise UsageError(f"{source} {given}: there is no such node; {suggest_word(given, cluster.nodes)}")
    sources = (list_saved_nodes, list_local_nodes) if prefer_saved else (list_local_nodes, list_saved_nodes)
    for list_nodes in sources:
        if len(nodes := list_nodes(cluster)) == 1:
            return nodes[0]
    local = list_local_nodes(cluster)
    known = ", ".join(f"{node} ({cluster.nodes[node].address})" for node in local or cluster.nodes)
    found = "the addresses of several nodes" if local else "no address of a node"
    raise UsageError(f"this host has {found}; select one with --node or YRNODE_NODE: {known}")


def list_local_nodes(cluster: Cluster) -> list[str]:
    """List the nodes whose addresses this host has."""
    own = {address for addresses in list_interfaces().values() for address in addresses}
    return [name for name, node in cluster.nodes.items() if node.address in own or is_loopback(node.address)]


def save_node_name(state_dir: Path, node: str) -> None:
    """Remember which node this host is. If that fails, its address identifies it."""
    if _read_node_name(state_dir) != node:
        with contextlib.suppress(OSError):
            replace_file(state_dir / NAME_FILE, f"{node}\n".encode(), 0o644)


def _read_node_name(state_dir: Path) -> str:
    try:
        return (state_dir / NAME_FILE).read_text(errors="replace").strip()
    except OSError:
        return ""


def list_saved_nodes(cluster: Cluster) -> list[str]:
    """List the nodes whose state is saved on this host.

    The directories of other nodes are not read: they may be on a shared mount.
    """
    directories = {cluster.nodes[name].state_dir or cluster.state_dir for name in list_local_nodes(cluster)}
    return [name for name in map(_read_node_name, directories or [cluster.state_dir]) if name in cluster.nodes]


def find_interface(address: str, host: Interfaces | None = None) -> str | None:
    """Return the network interface that has this address, or None. The loopback interface has all of 127.0.0.0/8."""
    host = list_interfaces() if host is None else host
    exact = (nic for nic, addresses in host.items() if address in addresses)
    loopback = (nic for nic, addresses in host.items() if any(map(is_loopback, addresses)))
    return next(exact, None) or (next(loopback, None) if is_loopback(address) else None)
