"""Arguments and environment variables of the ranks, combined from the tables of the cluster file."""

from collections.abc import Mapping
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.config.fields import to_json
from yrnode.config.group import Group, GroupNode, RankSettings
from yrnode.config.vllm_arguments import parse_command_line
from yrnode.config.yaml import KeyPath

_NO_SETTINGS = RankSettings()


def format_arguments(args: Mapping[str, Any]) -> list[str]:
    """Convert `args` to a command line: true is a flag alone, false is left out, a mapping is JSON, a list many
    words."""
    words: list[str] = []
    for name, value in args.items():
        if value is False:
            continue
        words.append(f"--{name}")
        if isinstance(value, Mapping):
            words.append(to_json(value))
        elif isinstance(value, tuple | list):
            words += value
        elif value is not True:
            words.append(value)
    return words


def parse_flags(args: Mapping[str, Any]) -> dict[str, Any]:
    """Read `args` as vLLM reads their command line (`parse_command_line`). A list may contain further flags."""
    return parse_command_line(format_arguments(args))


def merge_node_args(group: Group, node: str) -> dict[str, Any]:
    """Return the group's `args` for a node. The node's own ones override the group's."""
    return {**group.args, **group.nodes.get(node, GroupNode()).args}


def merge_rank_args(group: Group, node: str, rank: int) -> dict[str, Any]:
    """Return the `args` for the server of a rank on a node. The rank's own ones override the node's."""
    return merge_node_args(group, node) | get_rank_settings(group, rank).args


def get_rank_settings(group: Group, rank: int) -> RankSettings:
    return group.per_rank.get(str(rank), _NO_SETTINGS)


def list_arg_tables(path: KeyPath, group: Group) -> list[tuple[KeyPath, Mapping[str, Any]]]:
    """List the group's tables of `args` with their keys. `path` is the group's."""
    tables = [((*path, "nodes", node, "args"), part.args) for node, part in group.nodes.items()]
    tables += [((*path, "per_rank", rank, "args"), part.args) for rank, part in group.per_rank.items()]
    return [((*path, "args"), group.args), *tables]


def list_env_layers(cluster: Cluster, name: str, node: str) -> list[tuple[KeyPath, Mapping[str, str]]]:
    """List the tables of variables for a group's ranks on a node, with their keys. Later ones override earlier
    ones."""
    group = cluster.groups[name]
    return [
        (("env",), cluster.env),
        (("nodes", node, "env"), cluster.nodes[node].env),
        (("groups", name, "env"), group.env),
        (("groups", name, "nodes", node, "env"), group.nodes.get(node, GroupNode()).env),
    ]


def list_env_tables(cluster: Cluster) -> list[tuple[KeyPath, Mapping[str, str]]]:
    """List every table of variables for ranks in the file once, with its key."""
    tables: list[tuple[KeyPath, Mapping[str, str]]] = [(("env",), cluster.env)]
    tables += ((("nodes", name, "env"), node.env) for name, node in cluster.nodes.items())
    for name, group in cluster.groups.items():
        tables.append((("groups", name, "env"), group.env))
        tables += ((("groups", name, "nodes", node, "env"), part.env) for node, part in group.nodes.items())
        tables += ((("groups", name, "per_rank", rank, "env"), part.env) for rank, part in group.per_rank.items())
    return tables


def merge_node_env(cluster: Cluster, group: Group, node: str) -> dict[str, str]:
    """Return the variables of the group's ranks on a node, without those that the group unsets.

    Tables override each other in this order: cluster, node, group, node of the group. `${NAME}` is not yet replaced.
    """
    env = {**cluster.env, **cluster.nodes[node].env, **group.env, **group.nodes.get(node, GroupNode()).env}
    for name in group.unset:
        env.pop(name, None)
    return env


def merge_rank_env(cluster: Cluster, group: Group, node: str, rank: int) -> dict[str, str]:
    """Return the variables for the server of a rank on a node. The rank's own ones override all others."""
    return merge_node_env(cluster, group, node) | get_rank_settings(group, rank).env
