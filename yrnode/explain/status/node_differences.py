"""List the differences between this node and another one: versions and models."""

from __future__ import annotations

from yrnode.model.cluster import NodeRegistration


def compare_nodes(own: NodeRegistration, other: NodeRegistration) -> list[str]:
    """Return one line for each difference. A value that only one node reports is not one."""
    values = [("version", other.version, own.version), ("protocol", other.protocol_version, own.protocol_version)]
    values += [(name, other.facts.get(name, value), value) for name, value in own.facts.items()]
    return [f"{name} {theirs} instead of {ours}" for name, theirs, ours in values if theirs != ours]
