"""Check the node's network: its interface and address, the interfaces that ranks use, and the timeouts."""

from __future__ import annotations

import math
from collections.abc import Mapping

import psutil

from yrnode.checks.address import check_address, needs_address_check
from yrnode.config.local_node import Interfaces, find_interface, list_interfaces
from yrnode.model.check_result import CheckStatus
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.preflight.finding import Finding, PreflightContext, Severity
from yrnode.process.stalled_connections import can_end_connections

NAME = "network interface"
INTERFACE_VARIABLES = ("HCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME")
ADDRESS_VARIABLES = ("HCCL_IF_IP", "VLLM_HOST_IP")
SLOW_RESUME_CUT_S = 25.0
SAFE_DEAD_TIMEOUT_S = 90.0


def check_network(context: PreflightContext) -> list[Finding]:
    node = context.host.cluster.nodes[context.host.node]
    interfaces = list_interfaces()
    up = frozenset(name for name, status in psutil.net_if_stats().items() if status.isup)
    envs = {spec.name: spec.env for spec in context.specs if spec.kind == "rank"}
    return [
        evaluate_network_interface(context.host.node, node.address, node.nic, interfaces, up),
        *evaluate_network_variables(envs, interfaces),
    ]


def evaluate_network_interface(
    node: str, address: str, nic: str | None, interfaces: Interfaces, up: frozenset[str]
) -> Finding:
    """`nic`: from the cluster file. A missing address only gets a warning here, because it blocks the ports too."""
    owner = find_interface(address, interfaces)
    if nic is not None and nic not in interfaces:
        needed = f"one of {', '.join(sorted(interfaces))}"
        advice = f"correct nodes.{node}.nic, or remove it"
        return Finding.start_blocker(NAME, f"there is no {nic}", needed, advice)
    if nic is not None and address not in interfaces[nic] and owner not in (None, nic):
        # This may work if the two interfaces reach each other, so it does not block the start.
        advice = f"correct nodes.{node}.nic or nodes.{node}.address"
        return Finding.blocker(NAME, f"{address} is on {owner}", f"{address} on {nic}", advice)
    name = nic or owner
    if name is None:
        return Finding.warning(NAME, f"no interface has {address}", address, f"correct nodes.{node}.address")
    if name not in up:
        return Finding.warning(NAME, f"{name} is down", f"{name} up", f"ip link set {name} up")
    return Finding.ok(NAME, f"{name} with {address}")


def evaluate_network_variables(envs: Mapping[str, Mapping[str, str]], interfaces: Interfaces) -> list[Finding]:
    """Find interfaces and addresses in the variables of ranks that this host does not have."""
    addresses = {address for owned in interfaces.values() for address in owned}
    ranks_by_problem: dict[str, list[str]] = {}
    for rank, env in envs.items():
        for variable in (*INTERFACE_VARIABLES, *ADDRESS_VARIABLES):
            value = env.get(variable, "")
            if variable in ADDRESS_VARIABLES:
                exists = value in addresses or value.startswith("127.")
            else:
                # Lists and exclusions are not checked. HCCL also accepts a prefix.
                is_name = value != NIC_PLACEHOLDER and not set(value) & set(",=^:")
                exists = not is_name or any(name.startswith(value) for name in interfaces)
            if value and not exists:
                ranks_by_problem.setdefault(f"{variable} is {value}", []).append(rank)
    needed = "an interface or address of this host"
    advice = "correct it in env"
    messages = (
        f"{p}, which this host does not have, for {', '.join(ranks)}" for p, ranks in ranks_by_problem.items()
    )
    return [Finding.start_blocker(NAME, message, needed, advice) for message in messages]


def check_node_address(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    node = context.host.node
    if not needs_address_check(cluster, node):
        return []
    result = check_address(cluster, node)
    severities = {CheckStatus.OK: Severity.OK, CheckStatus.FAIL: Severity.BLOCKER}
    return [Finding("address", severities.get(result.status, Severity.WARNING), result.detail)]


def check_network_timeout(context: PreflightContext) -> list[Finding]:
    """Warn of other timeouts that would end a component during an interruption that should restart nothing."""
    cluster = context.host.cluster
    stalls = (check.params.get("stall_timeout_s", math.inf) for spec in context.specs for check in spec.checks)
    limits = {"the stall_timeout of rank.progress": min(stalls, default=math.inf)}
    if any(spec.kind == "worker" for spec in context.specs):
        limits["datasystem.node_dead_timeout"] = cluster.datasystem.node_dead_timeout
    message = f"network.timeout is {cluster.network.timeout:g} s"
    advice = "lower the first or raise the second"
    found = [
        Finding.warning(
            "network timeout", message, f"less than {key}, which causes restarts after {limit_s:g} s", advice
        )
        for key, limit_s in limits.items()
        if len(cluster.nodes) > 1 and limit_s <= cluster.network.timeout
    ]
    return found or _check_worker_reconnect(context)


def _check_worker_reconnect(context: PreflightContext) -> list[Finding]:
    """After a long cut, TCP resumes the worker's connection to etcd too late, unless yrnode can end it."""
    cluster = context.host.cluster
    is_affected = (
        len(cluster.nodes) > 1
        and any(spec.kind == "worker" for spec in context.specs)
        and cluster.network.timeout > SLOW_RESUME_CUT_S
        and cluster.datasystem.node_dead_timeout < SAFE_DEAD_TIMEOUT_S
    )
    if not is_affected or can_end_connections(context.read_host_file("/proc/self/status")):
        return []
    message = f"a cut of the network of more than {SLOW_RESUME_CUT_S:g} s can empty this node's cache"
    needed = "Linux 5.6 and the capability SYS_PTRACE, to end the worker's stalled connections"
    advice = f"in a container add --cap-add=SYS_PTRACE, or set datasystem.node_dead_timeout: {SAFE_DEAD_TIMEOUT_S:g}s"
    return [Finding.warning("network timeout", message, needed, advice)]
