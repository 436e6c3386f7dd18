"""The API keys of a rank, and how it gets them without its command line, which every user of the host can read.

The calls block if the group has a `config` file.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from yrnode.config.arguments import merge_rank_args, merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.group import CONFIG_FLAG, Group
from yrnode.config.layout import Server, get_head_node
from yrnode.injected.middleware.key_gate import LIST_VARIABLE
from yrnode.programs.base.spec.environment import expand_variables
from yrnode.programs.vllm.spec.config_file import find_file_args

API_KEY_FLAG = "api-key"
API_KEY_VARIABLE = "VLLM_API_KEY"


def list_rank_keys(
    cluster: Cluster, group: Group, engine_env: Mapping[str, str], server: Server | None = None
) -> tuple[str, ...]:
    """List the keys that a server of the group accepts, by default its head. Without any, it is open."""
    kept = group.keys.kept
    return list_source_keys(cluster, group, engine_env, server) if kept is None else kept


def list_source_keys(
    cluster: Cluster, group: Group, engine_env: Mapping[str, str], server: Server | None = None
) -> tuple[str, ...]:
    """List the keys that the sources give a server now.

    As in vLLM, the flag overrides the config file, and that overrides the variable. `engine_env`: after `env_from`.
    """
    node, rank = (server.node, server.first_rank) if server else (get_head_node(group), 0)
    if (flag := find_key_flag(merge_rank_args(group, node, rank))) is not None:
        return list_api_keys(flag)
    if API_KEY_VARIABLE in group.unset:
        return ()
    env = expand_variables(merge_rank_env(cluster, group, node, rank), engine_env)
    return list_api_keys(env.get(API_KEY_VARIABLE))


def find_key_flag(args: Mapping[str, Any]) -> object:
    """Return the value of the flag in `args` or else in their config file, or None if neither has it."""
    value = args.get(API_KEY_FLAG, False)
    if value is False:
        value = (find_file_args(args) or {}).get(API_KEY_FLAG, False)
    return None if value is False else value


def list_api_keys(value: object) -> tuple[str, ...]:
    """List the keys in a value of the flag or the variable. vLLM ignores an empty one."""
    words = value if isinstance(value, tuple) else (value,)
    return tuple(dict.fromkeys(str(word) for word in words if word and word is not True))


def move_api_keys(args: Mapping[str, Any], keys: tuple[str, ...]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the flags without the keys, and the variables that have them instead.

    vLLM's variable holds one key, and a config file overrides it. So the plug-in gets the list in a second variable,
    even an empty one, and a rank without the plug-in still requires a key.
    """
    variables = {API_KEY_VARIABLE: keys[0]} if keys else {}
    if len(keys) > 1 or args.get(CONFIG_FLAG):
        variables[LIST_VARIABLE] = json.dumps(keys)
    return {flag: value for flag, value in args.items() if flag != API_KEY_FLAG}, variables
