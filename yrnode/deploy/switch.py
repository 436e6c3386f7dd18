"""`yrnode deploy --switch`: wait between the installation and the start until the old deployment has stopped."""

from __future__ import annotations

import ipaddress
import time

from yrnode.deploy.agent import packets
from yrnode.deploy.hosts.fleet import format_by_node, run_on_all
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.model.errors import SeveralFailures
from yrnode.model.units import format_time_span
from yrnode.process.cleanup.ports import do_addresses_overlap

POLL_PERIOD_S = 0.5


def wait_for_old_deployment(run: DeployRun) -> None:
    """With --switch, wait until the operator's old processes have released the cluster's ports.

    All hosts must be free at once, or a new component could connect to an old etcd or rank on another host.
    """
    if not run.is_switch:
        return
    hosts = run.hosts
    nodes = [node for node in hosts.nodes if not node.is_running]
    deadline = time.monotonic() + run.timeout_s
    shown: list[str] = []
    while busy := _describe_busy_ports(nodes):
        if time.monotonic() > deadline:
            problem = f"the old deployment did not stop within {format_time_span(run.timeout_s)}"
            raise SeveralFailures(*busy, f"deploy: {problem}, so nothing was started; run the same command again")
        if not shown:
            hosts.report("ready to switch: stop the old deployment now; yrnode starts when these ports are free")
        for line in busy:
            if line not in shown:
                hosts.report(f"  {line}")
        shown = busy
        time.sleep(POLL_PERIOD_S)
    if nodes:
        hosts.report("the ports are free; starting yrnode")


def _describe_busy_ports(nodes: list[DeployedNode]) -> list[str]:
    busy = run_on_all(nodes, _list_busy_ports)
    return format_by_node((name, f"in use: {', '.join(map(str, ports))}") for name, ports in busy.items() if ports)


def _list_busy_ports(node: DeployedNode) -> list[int]:
    """Return the node's ports on which a process listens.

    No port is bound to find out, because the old deployment may restart a rank at any time.
    """
    busy = set()
    for address, port in node.machine.connection.call(packets.list_listeners):
        if any(own.port == port and _may_conflict(own.host, address) for own in node.inspection.ports):
            busy.add(port)
    return sorted(busy)


def _may_conflict(host: str, listener: str) -> bool:
    try:
        return do_addresses_overlap(str(ipaddress.ip_address(host)), listener)
    except ValueError:
        # A host name may stand for any address.
        return True
