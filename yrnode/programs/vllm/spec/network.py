"""The variables of HCCL, gloo and vLLM that select the network between the ranks of a group."""

from __future__ import annotations

from ipaddress import IPv4Address

from yrnode.config import hccl
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.programs.base.spec.host import Host

LOOPBACK = "lo"
GLOO = "GLOO_SOCKET_IFNAME"
INTERFACES = (GLOO, "TP_SOCKET_IFNAME", "HCCL_SOCKET_IFNAME")


def build_network_variables(host: Host, group: str) -> dict[str, str]:
    """Build the network variables for the group's ranks on this node.

    By default, each library guesses the address of the host.

    With a loopback address, HCCL gets no variables, because such a host has no NPUs. Another address may also
    belong to the loopback interface, as with some routers: then the interface to other nodes is not known.
    """
    nic = host.nic or NIC_PLACEHOLDER
    # Mooncake announces this address to decode ranks. Without a default route, vLLM's guess is 0.0.0.0.
    env = {"VLLM_HOST_IP": host.address}
    if IPv4Address(host.address).is_loopback:
        return {**env, GLOO: nic}
    is_known = nic != LOOPBACK or host.cluster.nodes[host.node].nic is not None
    env |= {"HCCL_IF_IP": host.address, **dict.fromkeys(INTERFACES if is_known else (), nic)}
    base_port = hccl.get_derived_base(host.cluster, group)
    # A configured port range takes precedence over the base port.
    port_range = hccl.find_configured_port(host.cluster, group, host.node, hccl.PORT_RANGE)
    if base_port is None or port_range or hccl.PORT_RANGE in host.engine_env:
        return env
    return {**env, hccl.BASE_PORT: str(base_port)}
