"""Let the agents test the connections between their hosts. Nothing changes there."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.config.ports import list_node_ports
from yrnode.deploy.agent import packets
from yrnode.deploy.checks.network_needs import NeededConnection, choose_connections
from yrnode.deploy.checks.network_results import NAME, Reachability, classify_attempt, evaluate_connections
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.fleet import format_by_node, run_on_all
from yrnode.deploy.hosts.health import find_dispensable_nodes
from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.deploy.plan.deploy_run import CheckOptions
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import COORDINATOR
from yrnode.programs.base.preflight.finding import Finding

CONNECT_TIMEOUT_S = 4.0
"""How long a test connection may take.

Linux sends at least three SYNs in this time, so one lost packet does not count.
"""


def check_connections(hosts: ConnectedHosts, _options: CheckOptions) -> list[Finding]:
    """Test the ports that the hosts need of each other, and return the findings.

    The hosts must have been inspected.
    """
    machines = [node.machine for node in hosts.nodes]
    has_coordinator = any(COORDINATOR in node.inspection.kinds for node in hosts.nodes)
    results, failures = probe_connections(hosts.cluster, machines, has_coordinator=has_coordinator)
    dispensable = {name for node in hosts.nodes if node.status for name in find_dispensable_nodes(node.status)}
    runs_coordinator = any(COORDINATOR in node.status["components"] for node in hosts.nodes if node.status)
    findings = evaluate_connections(
        hosts.cluster, results, _find_serving_revision(hosts), dispensable, serves_with_coordinator=runs_coordinator
    )
    untested = format_by_node((name, f"its connections were not tested: {why}") for name, why in failures.items())
    return [*findings, *(Finding.warning(NAME, line).as_unchecked() for line in untested)]


def _find_serving_revision(hosts: ConnectedHosts) -> Cluster | None:
    for node in hosts.nodes:
        if node.status and node.status["service"]["state"] in ("serving", "reduced") and node.inspection.revision:
            with contextlib.suppress(UsageError):
                return node.inspection.revision.parse()
    return None


def probe_connections(
    cluster: Cluster, machines: Sequence[StagedMachine], *, has_coordinator: bool = False
) -> tuple[dict[NeededConnection, Reachability], dict[str, str]]:
    """Send test packets between the hosts. Return each connection's result, and the error of each untested node."""
    failures: dict[str, str] = {}

    def call_agents(function: Callable[..., object], arguments: Mapping[str, Sequence[object]]) -> dict[str, Any]:
        replies = {}

        def call(machine: StagedMachine) -> None:
            try:
                replies[machine.name] = machine.connection.call(function, *arguments[machine.name])
            except CommandFailed as e:
                failures.setdefault(machine.name, str(e))

        run_on_all([machine for machine in machines if machine.name in arguments], call)
        return replies

    needed = choose_connections(cluster, [machine.name for machine in machines], has_coordinator=has_coordinator)
    ports = group_pairs((connection.target, connection.port) for connection in needed)
    free = call_agents(packets.start_capture, {name: [ports[name]] for name in ports})
    outgoing = group_pairs((c.source, c) for c in needed if c.port in free.get(c.target, ()))
    requests = {name: _build_send_arguments(cluster, name, outgoing[name]) for name in outgoing}
    attempts = call_agents(packets.send_packets, requests)
    captures = call_agents(packets.finish_capture, dict.fromkeys(free, ()))

    arrivals = {(sender, target, port) for target in captures for sender, port in captures[target]}
    results = {c: Reachability.OCCUPIED for c in needed if c.target in free and c.port not in free[c.target]}
    for source in sorted(attempts):
        for connection, (sender, error) in zip(outgoing[source], attempts[source], strict=True):
            if connection.target in captures:
                has_arrived = (sender, connection.target, connection.port) in arrivals
                results[connection] = classify_attempt(connection.port, error, has_arrived=has_arrived)
    return results, failures


def _build_send_arguments(cluster: Cluster, node: str, outgoing: Sequence[NeededConnection]) -> Sequence[object]:
    own_ports = [port for usage in list_node_ports(cluster, node) for port in range(usage.first, usage.last + 1)]
    targets = [(cluster.nodes[connection.target].address, connection.port) for connection in outgoing]
    return cluster.nodes[node].address, own_ports, targets, CONNECT_TIMEOUT_S
