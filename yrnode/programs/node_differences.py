"""Compare the nodes: versions, models, hash seeds and clocks.

A running daemon knows the differences. Without one, they are found in the nodes' keys in etcd.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from yrnode import __version__
from yrnode.config.cluster import Cluster
from yrnode.explain.status.node_differences import compare_nodes
from yrnode.model.cluster import NodeRegistration
from yrnode.model.errors import UsageError
from yrnode.programs import node_facts
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.store import codec
from yrnode.store.connect import connect
from yrnode.store.errors import StoreError
from yrnode.store.keys import ClusterKeys
from yrnode.util.timing import run_with_timeout

if TYPE_CHECKING:
    from yrnode.interface.status import PeerJson

NAME = "other nodes"
CLOCKS = "clocks of other nodes"
ETCD_TIMEOUT_S = 2.0
MAX_OFFSET_S = 1.0


@dataclass(frozen=True)
class OtherNode:
    """How another node differs from this one.

    `differences`: one line each; `clock_offset_s`: how far its clock is ahead, None if it is not known.
    """

    differences: Sequence[str] = ()
    clock_offset_s: float | None = None


def check_node_differences(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    if len(cluster.nodes) == 1:
        return [Finding.not_applicable(NAME, "this is the only node")]
    try:
        nodes = asyncio.run(run_with_timeout(_read_registrations(cluster), ETCD_TIMEOUT_S + 1.0))
    except (StoreError, UsageError, OSError, TimeoutError, asyncio.TimeoutError) as e:
        return [Finding.not_applicable(NAME, f"etcd is unavailable: {str(e) or 'timeout'}")]
    nodes.pop(context.host.node, None)
    if not nodes:
        return [Finding.not_applicable(NAME, "none of them is registered in etcd")]
    own = NodeRegistration("", version=__version__, facts=node_facts.collect_node_facts(context))
    others = {name: OtherNode(compare_nodes(own, peer)) for name, peer in nodes.items()}
    return evaluate_node_differences(others, cluster.nodes)


async def _read_registrations(cluster: Cluster) -> dict[str, NodeRegistration]:
    keys = ClusterKeys(cluster.cluster)
    store = connect(cluster, timeout_s=ETCD_TIMEOUT_S)
    try:
        listing = await store.list(keys.nodes)
    finally:
        await store.close()
    registrations = {}
    for item in listing.items:
        name = item.key.removeprefix(keys.nodes)
        # A node with an invalid value counts as absent, as in the daemon.
        if name in cluster.nodes and (registration := codec.decode_if_valid(NodeRegistration, item)):
            registrations[name] = registration
    return registrations


def parse_peer_status(peers: Mapping[str, PeerJson]) -> dict[str, OtherNode]:
    """Return the registered nodes in `peers` of the daemon's status."""
    return {
        name: OtherNode(peer.get("differences", []), peer.get("clock_offset_s"))
        for name, peer in peers.items()
        if peer.get("up")
    }


def evaluate_node_differences(others: Mapping[str, OtherNode], nodes: Collection[str]) -> list[Finding]:
    """Report the nodes that differ from this one.

    `others`: the registered nodes; `nodes`: all nodes of the cluster file.
    """
    count = len(nodes) - 1
    absent = f", {count - len(others)} not started yet" if count > len(others) else ""
    needed = "the same on all nodes"
    advice = "make it the same, then restart that yrnode"
    found = [
        Finding.warning(NAME, f"{name} has {line}", needed, advice)
        for name, other in others.items()
        for line in other.differences
    ]
    found = found or [Finding.ok(NAME, f"{len(others)} of {count} compared{absent}, no differences")]
    return [*found, _evaluate_clocks(others)]


def _evaluate_clocks(others: Mapping[str, OtherNode]) -> Finding:
    offsets = {name: other.clock_offset_s for name, other in others.items() if other.clock_offset_s is not None}
    if not offsets:
        return Finding.not_applicable(CLOCKS, "only a running yrnode compares them, some seconds after its start")
    wrong = {name: offset for name, offset in offsets.items() if abs(offset) > MAX_OFFSET_S}
    if not wrong:
        return Finding.ok(CLOCKS, f"at most {max(map(abs, offsets.values())):.2f} s apart")
    message = ", ".join(f"{name} is {abs(s):.1f} s {'ahead' if s > 0 else 'behind'}" for name, s in wrong.items())
    advice = "synchronize all of them with chronyd, ntpd or systemd-timesyncd"
    return Finding.warning(CLOCKS, message, f"at most {MAX_OFFSET_S:.0f} s", advice)
