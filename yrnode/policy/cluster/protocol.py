"""Find signs of a yrnode that may interpret the shared keys differently: a node with another protocol version, or a
value in etcd that only a later version can read.

Meanwhile this node writes no group records, operator requests or fences. Running components are not affected, and
failed ones restart once the versions are equal.
"""

from __future__ import annotations

from yrnode.model.facts import Facts


def find_incompatible_nodes(facts: Facts) -> dict[str, int]:
    """Return the running nodes with another protocol version, and their versions."""
    return {
        name: node.protocol_version
        for name, node in facts.cluster.nodes.items()
        if name != facts.node_name and node.protocol_version != facts.protocol_version
    }


def describe_mismatch(facts: Facts) -> str:
    """Return why this node must not write the shared keys, or an empty string."""
    if nodes := find_incompatible_nodes(facts):
        versions = ", ".join(f"{version} on {node}" for node, version in nodes.items())
        return f"protocol versions differ ({versions}, {facts.protocol_version} here); upgrade all nodes"
    if newer := facts.cluster.newer_values:
        key = min(newer)
        advice = "upgrade this node, or delete the key if no yrnode has written it"
        return f"etcd key {key:.200} is from a newer yrnode and is left unchanged: {newer[key]}; {advice}"
    return ""
