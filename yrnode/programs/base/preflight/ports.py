"""Check that the ports of this node's components are free, and that no client can take them later."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from dataclasses import replace

from yrnode.config.layout import get_api_settings
from yrnode.config.ports import PortUsage, find_peer_port, list_node_ports
from yrnode.model.spec import RPC_PORT_PLACEHOLDER
from yrnode.process import instance_token
from yrnode.process.cleanup import inventory, ports
from yrnode.programs.base.preflight import peer_api
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "ports"
RANGE = "port range"
_RANGE = "/proc/sys/net/ipv4/ip_local_port_range"
_RESERVED = "/proc/sys/net/ipv4/ip_local_reserved_ports"


def check_ports(context: PreflightContext) -> list[Finding]:
    """Check that the components' ports are free.

    A port in use only delays the start of its component, so `yrnode run` starts anyway.
    """
    host = context.host
    found = []
    for spec in context.specs:
        for port in spec.required_ports:
            conflict = ports.find_port_conflict(port.host, port.port)
            if conflict is None or _is_leftover(conflict.pid, context):
                continue
            message = f"port {port.host}:{port.port} ({port.purpose}) {conflict}"
            if conflict.in_use and context.is_trial and not conflict.holder.peer:
                found.append(Finding.expected(NAME, message))
            elif conflict.in_use:
                advice = f"{conflict.format_advice(port.purpose)}; {spec.name} waits until the port is free"
                # A client's connection ends by itself.
                create = Finding.warning if conflict.holder.peer else Finding.blocker
                found.append(replace(create(NAME, message, "", advice), component=spec.name))
            elif conflict.error.errno == errno.EADDRNOTAVAIL:
                message = f"nodes.{host.node}.address: this host has no address {port.host}"
                advice = "correct it, or select the node with --node"
                found.append(Finding.start_blocker(NAME, message, "", advice))
            else:
                blocker = Finding.start_blocker(NAME, message, "", f"change {port.purpose}")
                found.append(replace(blocker, component=spec.name))
    api = get_api_settings(host.cluster, host.node)
    found += _check_own_port(api.host, api.port, "api.listen", "there are no metrics and no status page")
    found += _check_own_port(host.address, find_peer_port(host.cluster, host.node), "api.peer_port", peer_api.EFFECT)
    # A missing address has the same finding for each of its ports.
    return list(dict.fromkeys(found)) or [Finding.ok(NAME, "free")]


def _check_own_port(address: str, port: int | None, key: str, effect: str) -> list[Finding]:
    """Check a port of the daemon itself, which starts without it."""
    conflict = ports.find_port_conflict(address, port) if port else None
    if conflict is None or not conflict.in_use:
        return []
    advice = f"{conflict.format_advice(key)}; meanwhile {effect}"
    return [Finding.warning(NAME, f"port {address}:{port} ({key}) {conflict}", "", advice)]


def _is_leftover(pid: int | None, context: PreflightContext) -> bool:
    """Whether the process certainly belongs to this node. The cleanup before the start ends it."""
    if pid is None:
        return False
    owner = context.host.owner
    marked = instance_token.scan_marked_processes(f"{owner.name}/", owner.state_dir).values()
    # A process that has overwritten its environment is found by its record.
    recorded = inventory.list_recorded_processes(owner, context.specs)
    return any(process.pid == pid for processes in (*marked, recorded) for process in processes)


def check_port_range(context: PreflightContext) -> list[Finding]:
    limits = context.read_host_file(_RANGE).split()
    if len(limits) != 2:
        return [Finding.not_applicable(RANGE, f"{_RANGE} cannot be read")]
    usages = list_node_ports(context.host.cluster, context.host.node)
    low, high = map(int, limits)
    found = [evaluate_port_range(usages, low, high, context.read_host_file(_RESERVED))]
    chooses_port = any(RPC_PORT_PLACEHOLDER in word for spec in context.specs for word in spec.argv)
    if chooses_port and low <= ports.CHOSEN_PORTS[0] and ports.CHOSEN_PORTS[-1] <= high:
        message = f"rpc ports are chosen inside {low}-{high}, where a client may take one during a start"
        advice = "narrow net.ipv4.ip_local_port_range, or set rpc_port and add it to ip_local_reserved_ports"
        found.append(Finding.warning(RANGE, message, "", advice))
    return found


def evaluate_port_range(usages: Iterable[PortUsage], low: int, high: int, reserved: str) -> Finding:
    """Check for ports that the kernel may give to outgoing connections.

    `reserved`: as in the kernel's file, for example `2379-2380,6600`.
    """
    safe = parse_port_spans(reserved)
    unsafe = []
    for usage in usages:
        if ports := [p for p in range(max(low, usage.first), min(high, usage.last) + 1) if p not in safe]:
            unsafe.append((ports, usage.what))
    if not unsafe:
        return Finding.ok(RANGE, f"no port of the cluster file is in {low}-{high}, or it is reserved")
    unsafe.sort()
    message = ", ".join(dict.fromkeys(f"{format_port_spans(ports)} ({what})" for ports, what in unsafe))
    spans = format_port_spans(sorted({port for ports, _ in unsafe for port in ports}))
    reserve = ",".join(filter(None, (reserved.strip(), spans)))
    advice = f"sysctl -w net.ipv4.ip_local_reserved_ports={reserve}, or use different ports"
    return Finding.warning(
        RANGE, f"in {low}-{high}: {message}", "ports outside the ephemeral range, or reserved ports", advice
    )


def parse_port_spans(reserved: str) -> set[int]:
    """Parse the result of `format_port_spans`."""
    spans = [span.partition("-") for span in reserved.strip().split(",") if span.strip()]
    return {port for first, _, last in spans for port in range(int(first), int(last or first) + 1)}


def format_port_spans(ports: Sequence[int]) -> str:
    """Format sorted ports for the kernel: 5, 6, 7, 9 becomes `5-7,9`."""
    spans: list[list[int]] = []
    for port in ports:
        if spans and spans[-1][1] == port - 1:
            spans[-1][1] = port
        else:
            spans.append([port, port])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)
