"""The model names and API keys that a group accepts in requests."""

from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.arguments import merge_node_args, merge_node_env
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.model.derived import derive_once


@derive_once
def collect_served_names(group: Group) -> frozenset[str]:
    values = (merge_node_args(group, node).get("served-model-name") or group.model for node in _list_heads(group))
    return frozenset(word for value in values for word in _list_words(value))


def collect_api_keys(cluster: Cluster, group: Group) -> frozenset[str]:
    values = (
        merge_node_args(group, node).get("api-key") or merge_node_env(cluster, group, node).get("VLLM_API_KEY", "")
        for node in _list_heads(group)
        if node in cluster.nodes
    )
    return frozenset(word for value in values for word in _list_words(value))


@derive_once
def divide_by_model(cluster: Cluster, names: tuple[str, ...]) -> dict[frozenset[str], tuple[str, ...]]:
    """Return those of the groups that exist, by their served names."""
    models: dict[frozenset[str], list[str]] = {}
    for name in filter(cluster.groups.__contains__, names):
        models.setdefault(collect_served_names(cluster.groups[name]), []).append(name)
    return {served: tuple(groups) for served, groups in models.items()}


def _list_heads(group: Group) -> tuple[str, ...]:
    """List the nodes whose servers accept requests."""
    return layout.list_group_nodes(group)[: 1 if group.mode == "headless" else None]


def _list_words(value: object) -> Iterator[str]:
    return map(str, value if isinstance(value, tuple) else (value,))
