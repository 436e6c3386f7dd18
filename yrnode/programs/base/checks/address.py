"""Check that this machine has the address of its node and of no other node, and that no other machine has it."""

from __future__ import annotations

from ipaddress import IPv4Address

import psutil

from yrnode.config.cluster import Cluster
from yrnode.config.local_node import find_interface, list_interfaces, list_local_nodes
from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.util.arp import probe_address

UNUSED_ADDRESS = "198.51.100.254"
"""Reserved for documentation. A router that answers for it does so for every address, as in some clouds."""


def needs_address_check(cluster: Cluster, node: str) -> bool:
    is_loopback = IPv4Address(cluster.nodes[node].address).is_loopback
    return cluster.network.check_addresses and len(cluster.nodes) > 1 and not is_loopback


def check_address(cluster: Cluster, node: str) -> CheckResult:
    """Check that this machine has the node's address, and not that of another node. Blocks for up to a second."""
    address = cluster.nodes[node].address
    nic = find_interface(address)
    if nic is None:
        found = ", ".join(a for own in list_interfaces().values() for a in own if not IPv4Address(a).is_loopback)
        advice = f"restore the address, correct nodes.{node}.address, or select a different node with --node"
        return fail(f"this machine does not have {address}, the address of {node}, but {found or 'none'}; {advice}")
    for other in list_local_nodes(cluster):
        if other != node:
            problem = f"this machine is {node}, but also has {cluster.nodes[other].address}, the address of {other}"
            return fail(f"{problem}, and cannot reach that node; remove the address here")
    try:
        owners = ", ".join(_find_other_owners(address, nic))
    except OSError as e:
        return unknown(f"cannot look for other machines with {address} on {nic}: {e.strerror}")
    if owners:
        problem = f"another machine (MAC {owners}) also has {address}, the address of {node}"
        return fail(f"{problem}; remove the address from one of the two")
    return ok(f"no other machine on {nic} has {address}")


def _find_other_owners(address: str, nic: str) -> list[str]:
    """Return their MAC addresses. OSError without the capability NET_RAW, or if the interface is down."""
    # Linux answers on each of its interfaces for the addresses of the others.
    own = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
    others = probe_address(address, nic) - own
    return sorted(others and others - probe_address(UNUSED_ADDRESS, nic))
