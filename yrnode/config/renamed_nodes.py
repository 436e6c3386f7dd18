"""Recognize a node that has got a new name, and describe how to rename one.

Its daemon, its processes and the groups' records keep the old name. So the cluster would wait for a third node.
"""

from __future__ import annotations

from collections.abc import Collection

from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_node_directories, list_etcd_nodes


def find_new_name(old: Cluster, new: Cluster, node: str) -> str | None:
    """Return the node that joins with the address of `node`, if that one leaves in the same change."""
    if node not in old.nodes or node in new.nodes:
        return None
    joining = (name for name in new.nodes if name not in old.nodes)
    return next((name for name in joining if new.nodes[name].address == old.nodes[node].address), None)


def describe_renaming(old: Cluster, new: Cluster, retired: Collection[str] = ()) -> str:
    """Return why the first renamed node is refused, with the steps that rename it, or an empty string.

    `retired`: the nodes that are fenced or replaced. A new node may have the address of such a one.
    """
    for node in old.nodes:
        if node not in retired and (name := find_new_name(old, new, node)):
            problem = f"nodes.{name} has the address of node {node}, and an edit cannot rename a node"
            return f"{problem}; keep the name {node}, or {_describe_steps(old, node)}"
    return ""


def _describe_steps(cluster: Cluster, node: str) -> str:
    release = f"stop yrnode on {node} and move {get_node_directories(cluster, node).state_dir} away"
    if cluster.has_one_node:
        return f"begin a new cluster, without the revisions and API keys that yrnode has stored: {release}"
    if list_etcd_nodes(cluster) == (node,):
        move = "stop yrnode on all nodes, run yrnode apply --local FILE on each, and start them"
        return f"first move its etcd: in a file with the old name, list another node in etcd.nodes; {move}"
    fence = f"on another node, run yrnode fence {node} --confirm-off"
    start = "deploy this file, or run yrnode apply there, start yrnode with the new name, and run yrnode rollout"
    return f"replace the node: (1) {release}; (2) {fence}; (3) {start}"
