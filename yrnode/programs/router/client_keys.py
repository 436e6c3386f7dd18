"""The API keys that the clients of a group need. The calls block: they read vLLM's config files."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config.arguments import merge_rank_args, merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import get_head_node
from yrnode.config.peers import list_peers
from yrnode.programs.base.spec.environment import expand_variables
from yrnode.programs.vllm.spec.api_key import API_KEY_FLAG, API_KEY_VARIABLE, list_api_keys
from yrnode.programs.vllm.spec.config_file import find_file_args


def list_client_keys(cluster: Cluster, name: str, engine_env: Mapping[str, str]) -> tuple[str, ...]:
    """List the API keys that clients may use for the group.

    A decode group without a key has those of its prefill group, to which the router sends one by itself.
    """
    is_decode = cluster.router is not None and name in cluster.router.decode_groups
    names = (name, *list_peers(cluster, name)) if is_decode else (name,)
    keys = (_list_group_keys(cluster, cluster.groups[each], engine_env) for each in names)
    return next(filter(None, keys), ())


def _list_group_keys(cluster: Cluster, group: Group, engine_env: Mapping[str, str]) -> tuple[str, ...]:
    """List the group's API keys. As in vLLM, the flag overrides the config file, and that overrides the variable."""
    head = group, get_head_node(group), 0
    args = merge_rank_args(*head)
    if written := args.get(API_KEY_FLAG) or (find_file_args(args) or {}).get(API_KEY_FLAG):
        return list_api_keys(written)
    if API_KEY_VARIABLE in group.unset:
        return ()
    return list_api_keys(expand_variables(merge_rank_env(cluster, *head), engine_env).get(API_KEY_VARIABLE))
