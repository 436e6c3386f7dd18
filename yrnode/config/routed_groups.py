"""Divide the groups behind the router into pools. A request needs any one group of each pool."""

from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.arguments import merge_node_args, merge_node_env
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group


def collect_served_names(group: Group) -> frozenset[str]:
    """Return the names of the model that the group's servers accept."""
    values = (merge_node_args(group, node).get("served-model-name") or group.model for node in _list_heads(group))
    return frozenset(word for value in values for word in _list_words(value))


def collect_api_keys(cluster: Cluster, group: Group) -> frozenset[str]:
    """Return the keys that the group's servers accept."""
    values = (
        merge_node_args(group, node).get("api-key") or merge_node_env(cluster, group, node).get("VLLM_API_KEY", "")
        for node in _list_heads(group)
        if node in cluster.nodes
    )
    return frozenset(word for value in values for word in _list_words(value))


def _list_heads(group: Group) -> tuple[str, ...]:
    """List the nodes whose servers accept requests."""
    return layout.list_group_nodes(group)[: 1 if group.mode == "headless" else None]


def _list_words(value: object) -> Iterator[str]:
    return map(str, value if isinstance(value, tuple) else (value,))
