"""Find signs of a yrnode that may interpret the shared keys differently: a node with another protocol version, or a
value in etcd that only a later version can read.

Meanwhile this node writes no group records, operator requests or fences. Running components are not affected, and
failed ones restart once the versions are equal.
"""

from __future__ import annotations

from yrnode.model.facts import Facts
from yrnode.model.message import Message, join_messages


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
        versions = join_messages(
            ", ", (Message("{0} on {1}", "{1} 上为 {0}", version, node) for node, version in nodes.items())
        )
        return Message(
            "protocol versions differ ({}, {} here); upgrade all nodes",
            "协议版本不一致（{}，本节点为 {}）；请升级所有节点",
            versions,
            facts.protocol_version,
        )
    if newer := facts.cluster.newer_values:
        key = min(newer)
        advice = Message(
            "upgrade this node, or delete the key if no yrnode has written it",
            "请升级本节点；若该键不是 yrnode 写入的，请将其删除",
        )
        return Message(
            "etcd key {:.200} is from a newer yrnode and is left unchanged: {}; {}",
            "etcd 键 {:.200} 来自更新版本的 yrnode，已保持不变：{}；{}",
            key,
            newer[key],
            advice,
        )
    return ""
