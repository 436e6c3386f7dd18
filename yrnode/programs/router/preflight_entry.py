"""Warn of an entry that clients pass without the API key, and of a key that other users can read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from yrnode.config.arguments import merge_rank_args
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_head_node, list_router_groups
from yrnode.config.relay import ADD_RELAY
from yrnode.config.router import CLOSING, OPEN_ENTRY
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.router.client_keys import list_client_keys
from yrnode.programs.vllm.spec.api_key import API_KEY_FLAG, API_KEY_VARIABLE
from yrnode.programs.vllm.spec.config_file import find_file_args

NAME = "entry"


def check_entry(context: PreflightContext) -> Iterator[Finding]:
    if names := [spec.name for spec in context.specs if f"--{API_KEY_FLAG}" in spec.argv]:
        message = f"every user of this host can read the API key in the command line of {', '.join(names)}"
        yield Finding.warning(NAME, message, advice=f"remove {API_KEY_FLAG}, and give the ranks {API_KEY_VARIABLE}")
    cluster = context.host.cluster
    router = cluster.router
    if router is None:
        return
    has_key = _has_client_key(cluster, context.host.engine_env)
    if router.is_left_open or (router.guard is None and router.relay is None and has_key):
        advice = f"{CLOSING}; false keeps it open without this warning"
        lacks_relay = router.kind == "command" and router.relay is None
        yield Finding.warning(NAME, OPEN_ENTRY, advice=f"{ADD_RELAY}, {advice}" if lacks_relay else advice)
    if not router.is_open and context.host.node in router.all_nodes:
        yield from _check_config_files(context)


def may_have_client_key(cluster: Cluster, engine_env: Mapping[str, str]) -> bool:
    """Whether ranks behind the router have an API key, or a config file that this host cannot read. Blocks."""
    return _has_client_key(cluster, engine_env) or any(_list_unreadable_groups(cluster))


def _has_client_key(cluster: Cluster, engine_env: Mapping[str, str]) -> bool:
    return any(list_client_keys(cluster, name, engine_env) for name in list_router_groups(cluster))


def _list_unreadable_groups(cluster: Cluster) -> Iterator[str]:
    for name in list_router_groups(cluster):
        group = cluster.groups[name]
        if find_file_args(merge_rank_args(group, get_head_node(group), 0)) is None:
            yield name


def _check_config_files(context: PreflightContext) -> Iterator[Finding]:
    for name in _list_unreadable_groups(context.host.cluster):
        message = (
            f"this host cannot read the config file of {name}, so its relay cannot authenticate requests with "
            "its API key"
        )
        yield Finding.warning(NAME, message, advice="if that file has a key, copy it to this host")
