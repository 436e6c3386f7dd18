"""The model names and API keys that a group accepts in requests."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from yrnode.config import layout
from yrnode.config.arguments import list_arg_tables, merge_rank_args, merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.group import CONFIG_FLAG, Group
from yrnode.config.yaml import KeyProblem
from yrnode.model.derived import derive_once
from yrnode.model.grouping import group_pairs
from yrnode.relay.protocol.messages import ANY_MODEL

_NAME_FLAG = "served-model-name"


@derive_once
def collect_served_names(group: Group) -> frozenset[str]:
    values = (merge_rank_args(group, *head).get(_NAME_FLAG) or group.model for head in _list_heads(group))
    return frozenset(word for value in values for word in _list_words(value))


def list_request_names(cluster: Cluster, group: Group) -> list[str]:
    """List what a request to the group may have as its `model`: the first served name, aliases and LoRA adapters."""
    names: list[str] = []
    for node, rank in _list_heads(group):
        args = merge_rank_args(group, node, rank)
        names += _list_words(args.get(_NAME_FLAG) or group.model)
        names += collect_adapters(args)
        takes_all_names = "VLLM_SKIP_MODEL_NAME_VALIDATION" in merge_rank_env(cluster, group, node, rank)
        # Adapters can be loaded at run time, and the file of `config` is only on the rank's node.
        if takes_all_names or args.get("enable-lora") or args.get(CONFIG_FLAG):
            names.append(ANY_MODEL)
    return list(dict.fromkeys(names)) or [group.model]


def collect_adapters(args: Mapping[str, Any]) -> dict[str, str]:
    """Return the paths of the LoRA adapters by their names. vLLM takes each as `name=path`, or as JSON."""
    modules = args.get("lora-modules")
    adapters = {}
    for module in modules if isinstance(modules, tuple | list) else (modules,):
        try:
            fields = json.loads(module) if isinstance(module, str) else module
        except ValueError:
            name, _, path = str(module).partition("=")
            fields = {"name": name, "path": path}
        if isinstance(fields, dict) and fields.get("name"):
            adapters[str(fields["name"])] = str(fields.get("path", ""))
    return adapters


def collect_api_keys(cluster: Cluster, group: Group) -> frozenset[str]:
    values = (
        merge_rank_args(group, node, rank).get("api-key")
        or merge_rank_env(cluster, group, node, rank).get("VLLM_API_KEY", "")
        for node, rank in _list_heads(group)
        if node in cluster.nodes
    )
    return frozenset(word for value in values for word in _list_words(value))


@derive_once
def divide_by_model(cluster: Cluster, names: tuple[str, ...]) -> dict[frozenset[str], tuple[str, ...]]:
    """Return those of the groups that exist, by their served names."""
    models = group_pairs((collect_served_names(cluster.groups[n]), n) for n in names if n in cluster.groups)
    return {served: tuple(groups) for served, groups in models.items()}


def find_slash_differences(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find the groups that serve the directory of an earlier one under another name, probably by mistake."""
    first_groups: dict[str, str] = {}
    for name, group in cluster.groups.items():
        first = first_groups.setdefault(group.model.rstrip("/"), name)
        other = cluster.groups[first]
        if group.model != other.model and all(each.model in collect_served_names(each) for each in (group, other)):
            yield ("groups", name, "model"), describe_slash_difference(name, first)


def find_name_differences(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find the ranks and nodes that lack a name under which the rest of their group serves."""
    for name, group in cluster.groups.items():
        served = collect_served_names(group)
        common = served.intersection(_list_words(group.args.get(_NAME_FLAG) or group.model)) or served
        for table, args in list_arg_tables(("groups", name), group)[1:]:
            if _NAME_FLAG in args and not common.issubset(_list_words(args[_NAME_FLAG] or group.model)):
                yield (*table, _NAME_FLAG), "requests with the group's name fail here; set it in the group's args"


def describe_slash_difference(name: str, other: str) -> str:
    return (
        f"{name} and {other} serve two models, because vLLM keeps a trailing slash in the name; use the same spelling"
    )


def _list_heads(group: Group) -> list[tuple[str, int]]:
    """List the node and the rank of servers that accept requests."""
    return [(server.node, server.first_rank) for server in layout.list_distinct_servers(group) if server.port]


def _list_words(value: object) -> Iterator[str]:
    return map(str, value if isinstance(value, tuple) else (value,))
