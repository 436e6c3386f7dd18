"""Check the node's network: its interface and its address."""

from __future__ import annotations

import shlex

import psutil

from yrnode.config.local_node import Interfaces, find_interface, list_interfaces
from yrnode.model.check_result import CheckStatus
from yrnode.programs.base.checks.address import check_address, needs_address_check
from yrnode.programs.base.preflight.finding import Finding, PreflightContext, Severity

NAME = "network interface"
TIMEOUT = "network timeout"


def check_network(context: PreflightContext) -> list[Finding]:
    node = context.host.cluster.nodes[context.host.node]
    interfaces = list_interfaces()
    up = frozenset(name for name, status in psutil.net_if_stats().items() if status.isup)
    return [evaluate_network_interface(context.host.node, node.address, node.nic, interfaces, up)]


def evaluate_network_interface(
    node: str, address: str, nic: str | None, interfaces: Interfaces, up: frozenset[str]
) -> Finding:
    """Check the node's network interface against its address.

    `nic`: from the cluster file. A missing address only gets a warning here, because it blocks the ports too.
    """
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
        return Finding.warning(NAME, f"{name} is down", f"{name} up", f"ip link set {shlex.quote(name)} up")
    return Finding.ok(NAME, f"{name} with {address}")


def check_node_address(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    node = context.host.node
    if not needs_address_check(cluster, node):
        return []
    result = check_address(cluster, node)
    severities = {CheckStatus.OK: Severity.OK, CheckStatus.FAIL: Severity.BLOCKER}
    return [Finding("address", severities.get(result.status, Severity.WARNING), result.detail)]


def compare_timeout(context: PreflightContext, key: str, limit_s: float) -> list[Finding]:
    """Warn if a program's timeout would end a component during an interruption that should restart nothing."""
    cluster = context.host.cluster
    if len(cluster.nodes) == 1 or limit_s > cluster.network.timeout:
        return []
    message = f"network.timeout is {cluster.network.timeout:g} s"
    needed = f"less than {key}, which causes restarts after {limit_s:g} s"
    return [Finding.warning(TIMEOUT, message, needed, f"lower network.timeout or raise {key}")]
