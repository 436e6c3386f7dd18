"""Check that this machine has the address of its node and of no other node, and that no other machine has it."""

from __future__ import annotations

from ipaddress import IPv4Address

import psutil

from yrnode.config.cluster import Cluster
from yrnode.config.local_node import find_interface, list_interfaces, list_local_nodes
from yrnode.model.check_result import CheckResult, fail, ok, unknown
from yrnode.model.message import Message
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
        advice = Message(
            "restore the address, correct nodes.{}.address, or select a different node with --node",
            "请恢复该地址、更正 nodes.{}.address，或用 --node 选择其他节点",
            node,
        )
        return fail(
            Message(
                "this machine does not have {0}, the address of {1}, but {2}; {3}",
                "本机没有 {1} 的地址 {0}，现有地址为 {2}；{3}",
                address,
                node,
                found or "none",
                advice,
            )
        )
    for other in list_local_nodes(cluster):
        if other != node:
            problem = Message(
                "this machine is {0}, but also has {1}, the address of {2}",
                "本机是 {0}，但同时持有 {2} 的地址 {1}",
                node,
                cluster.nodes[other].address,
                other,
            )
            return fail(
                Message(
                    "{}, and cannot reach that node; remove the address here",
                    "{}，因此无法访问该节点；请在本机删除该地址",
                    problem,
                )
            )
    try:
        owners = ", ".join(_find_other_owners(address, nic))
    except OSError as e:
        return unknown(
            Message(
                "cannot look for other machines with {0} on {1}: {2}",
                "无法在 {1} 上探测其他持有 {0} 的机器：{2}",
                address,
                nic,
                e.strerror,
            )
        )
    if owners:
        problem = Message(
            "another machine (MAC {0}) also has {1}, the address of {2}",
            "另一台机器（MAC {0}）也持有 {2} 的地址 {1}",
            owners,
            address,
            node,
        )
        return fail(Message("{}; remove the address from one of the two", "{}；请在其中一台上删除该地址", problem))
    return ok(Message("no other machine on {} has {}", "{} 上没有其他机器持有 {}", nic, address))


def _find_other_owners(address: str, nic: str) -> list[str]:
    """Return their MAC addresses. OSError without the capability NET_RAW, or if the interface is down."""
    # Linux answers on each of its interfaces for the addresses of the others.
    own = {entry.address for entries in psutil.net_if_addrs().values() for entry in entries}
    others = probe_address(address, nic) - own
    return sorted(others and others - probe_address(UNUSED_ADDRESS, nic))
