"""Find signs of a yrnode that may interpret the shared keys differently: a node with another protocol version, or a
value in etcd that only a later version can read.

Meanwhile this node writes no group records, operator requests or fences. Running components are not affected, and
failed ones restart once the versions are equal.
"""

from __future__ import annotations

from yrnode.model.snapshot import Snapshot


def find_incompatible_nodes(snapshot: Snapshot) -> dict[str, int]:
    """Return the running nodes with another protocol version, and their versions."""
    return {
        name: node.protocol_version
        for name, node in snapshot.cluster.nodes.items()
        if name != snapshot.node_name and node.protocol_version != snapshot.protocol_version
    }


def describe_mismatch(snapshot: Snapshot) -> str:
    """Return why this node must not write the shared keys, or an empty string."""
    if nodes := find_incompatible_nodes(snapshot):
        versions = ", ".join(f"{version} on {node}" for node, version in nodes.items())
        return f"protocol versions differ ({versions}, {snapshot.protocol_version} here); upgrade all nodes"
    if newer := snapshot.cluster.newer_values:
        key = min(newer)
        advice = "upgrade this node, or delete the key if no yrnode has written it"
        return f"etcd key {key:.200} is from a newer yrnode and is left unchanged: {newer[key]}; {advice}"
    return ""
