"""Turn the results of the tested connections into findings. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto

from yrnode.config.cluster import Cluster
from yrnode.deploy.agent.packets import VRRP, VRRP_PROTOCOL
from yrnode.deploy.checks.network_needs import NeededConnection, select_needed
from yrnode.deploy.checks.sick_hosts import NOT_CAUSED
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.programs.base.preflight.finding import Finding, apply_warn_only
from yrnode.programs.base.preflight.ports import format_port_spans

NAME = "connections"
MAX_TARGETS = 8
"""The most hosts that get a finding of their own for failed connections. Further hosts share one line."""
MAX_ADDRESSES = 16
"""The most node addresses in a suggested firewall command. With more, it has a placeholder for their subnet."""
_NETWORK_ERRORS = ("ECONNREFUSED", "ETIMEDOUT", "EHOSTUNREACH", "ENETUNREACH")


class Reachability(Enum):
    """The result of testing one connection."""

    OPEN = auto()
    CLOSED = auto()
    UNCERTAIN = auto()
    """The packet arrived but got no response, or the sender had an error of its own."""
    OCCUPIED = auto()
    """A program uses the port, so nothing was sent."""


def classify_attempt(port: int, error: str, *, has_arrived: bool) -> Reachability:
    """Decide whether a port is reachable, from the sender's `error` and whether the packet has arrived.

    Both a free port and a firewall may refuse a connection, but only the free port gets the packet.
    """
    if port == VRRP:
        return Reachability.OPEN if has_arrived else Reachability.CLOSED
    if not error or (has_arrived and error == "ECONNREFUSED"):
        return Reachability.OPEN
    if not has_arrived and error in _NETWORK_ERRORS:
        return Reachability.CLOSED
    return Reachability.UNCERTAIN


def evaluate_connections(
    cluster: Cluster,
    results: Mapping[NeededConnection, Reachability],
    serving: Cluster | None,
    dispensable: Collection[str] = (),
    *,
    serves_with_coordinator: bool = False,
) -> list[Finding]:
    """Return a blocker for each host at which a required connection is closed, and warnings for the other failures.

    A connection only warns if the revision that is `serving` now needs it too, or if one end is a `dispensable` node.
    """
    by_result = group_pairs((result, connection) for connection, result in results.items())
    closed = by_result.get(Reachability.CLOSED, [])
    required = [c for c in closed if c.is_required and c.source not in dispensable and c.target not in dispensable]
    old = select_needed(serving, required, has_coordinator=serves_with_coordinator) if serving else set()
    blocked = {connection.target for connection in required if connection not in old}
    tolerated = {connection.target for connection in old} - blocked

    def describe_closed(targets: Collection[str]) -> Iterator[Finding]:
        return _describe_failures(cluster, [c for c in closed if c.target in targets], "is unreachable")

    findings = apply_warn_only(describe_closed(blocked), cluster)
    findings += (found.as_warning(NOT_CAUSED) for found in describe_closed(tolerated))
    findings += (found.as_warning("") for found in describe_closed(cluster.nodes.keys() - blocked - tolerated))
    uncertain = _describe_failures(cluster, by_result.get(Reachability.UNCERTAIN, []), "may be unreachable")
    findings += (found.as_warning("the test got no response").as_unchecked() for found in uncertain)
    if findings or not results:
        return findings
    summary = f"{len(by_result.get(Reachability.OPEN, []))} tested between the hosts, none is closed"
    if occupied := by_result.get(Reachability.OCCUPIED):
        summary += f"; in use and not tested: {_format_ports(connection.port for connection in occupied)}"
    return [Finding.ok(NAME, summary)]


def _describe_failures(cluster: Cluster, failed: Sequence[NeededConnection], state: str) -> Iterator[Finding]:
    """Return a blocker for each host at which connections fail."""
    by_target = group_pairs((connection.target, connection) for connection in failed)
    targets = [name for name in cluster.nodes if name in by_target]
    for target in targets[:MAX_TARGETS]:
        message = f"{target} ({cluster.nodes[target].address}) {state} {_describe_sources(by_target[target])}"
        command = _format_trust_command(cluster, target)
        advice = f"check the firewalls and the route; to trust the nodes in firewalld, run on {target}: {command}"
        if any(connection.port == VRRP for connection in by_target[target]):
            advice = f"VRRP must pass in both directions; {advice}"
        yield Finding.blocker(NAME, message, "", advice)
    if further := targets[MAX_TARGETS:]:
        yield Finding.blocker(NAME, f"connections to these hosts fail too: {shorten_names(further)}")


def _describe_sources(failed: Sequence[NeededConnection]) -> str:
    """Name each source with exactly the ports that failed for it."""
    sources = group_pairs(((connection.purpose, connection.port), connection.source) for connection in failed)
    parts = []
    for names, uses in group_pairs((tuple(sorted(names)), use) for use, names in sources.items()).items():
        ports = ", ".join(f"{_format_ports(ports)} ({purpose})" for purpose, ports in group_pairs(uses).items())
        parts.append(f"from {shorten_names(names)} on {ports}")
    return ", and ".join(parts)


def _format_ports(ports: Iterable[int]) -> str:
    distinct = set(ports)
    parts = []
    if tcp := sorted(distinct - {VRRP}):
        parts.append(f"{format_port_spans(tcp)}/tcp")
    if VRRP in distinct:
        parts.append(f"IP protocol {VRRP_PROTOCOL}")
    return ", ".join(parts)


def _format_trust_command(cluster: Cluster, target: str) -> str:
    """Return the firewalld command with which `target` accepts all traffic from the other nodes.

    Opening single ports would expose them to all networks, and miss those that vLLM chooses.
    """
    addresses = [node.address for name, node in cluster.nodes.items() if name != target]
    sources = addresses if len(addresses) <= MAX_ADDRESSES else ["SUBNET_OF_THE_NODES"]
    return format_firewall_command("--zone=trusted", *(f"--add-source={source}" for source in sources))


def format_firewall_command(*options: str) -> str:
    """Return the command that changes both firewalld's running and its permanent configuration.

    A reload would instead remove the temporary rules of a host that serves.
    """
    change = " ".join(options)
    return f"firewall-cmd {change} && firewall-cmd --permanent {change}"
