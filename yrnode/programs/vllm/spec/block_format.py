"""Collect the settings that determine a group's blocks in the external cache, however the file spells them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from yrnode.config import layout
from yrnode.config.arguments import merge_rank_args, merge_rank_env, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import LEASE_KEY, ConnectorKind, describe_lease, list_connectors
from yrnode.config.group import Group
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.injected.cache_plugin import block_settings
from yrnode.injected.cache_plugin.settings import PLUGIN
from yrnode.model.blocks import HASH_SEED_VARIABLE
from yrnode.model.layout import STORE_BACKEND, BlockFormat
from yrnode.model.limits import MAX_NAME_LENGTH
from yrnode.programs.base.spec.environment import expand_variables
from yrnode.programs.vllm.spec.kv_connectors import build_transfer_config

STORE = "ascend_store"
_CONSUMER_WRITES = ("consumer_is_to_put", "save_decode_cache")
_FAKE_VLLM_PREFIX = "fake-"
_PAIRING_SETTINGS = (
    "model",
    "revision",
    "hf-overrides",
    "quantization",
    "dtype",
    "kv-cache-dtype",
    HASH_SEED_VARIABLE,
    LEASE_KEY,
)
"""Weights that were overwritten at their path differ only in the seed."""


def compute_block_format(cluster: Cluster, group: Group) -> BlockFormat:
    """Return the settings that determine the group's blocks.

    It is empty if no rank reads or writes any. Nodes with equal settings count once, so their number is harmless.
    """
    servers = (server for server in layout.list_distinct_servers(group) if _may_use_store(cluster, group, server))
    return _merge_nodes([_select_settings(cluster, group, server) for server in servers])


def compute_transfer_format(cluster: Cluster, group: Group) -> BlockFormat:
    """Return the settings that determine the blocks that go from prefill to decode.

    Another vLLM may also have another protocol.
    """
    nodes = []
    for server in layout.list_distinct_servers(group):
        flags, transfer = _read_flags(group, server)
        names = " ".join(connector.name for connector in list_connectors(transfer))
        lease = describe_lease(list_connectors(transfer))
        own = {"bin.vllm": repr(cluster.bin.vllm), "connectors": names, LEASE_KEY: lease}
        own |= _select_group_keys(group)
        nodes.append(own | _select_flags(group, flags) | _select_variables(cluster, group, server))
    return _merge_nodes(nodes)


def select_pairing(transfer_format: BlockFormat) -> BlockFormat:
    """Select the settings on which prefill and decode must agree.

    Prefill and decode differ in most other settings by design.
    """
    return {name: values for name, values in transfer_format.items() if name.partition(".")[0] in _PAIRING_SETTINGS}


def _merge_nodes(nodes: Sequence[Mapping[str, str]]) -> BlockFormat:
    names = {name for settings in nodes for name in settings}
    return {name: frozenset(settings.get(name, "") for settings in nodes) for name in names}


def get_key_name(group: Group, block_format: BlockFormat) -> str:
    """Return what the keys of the group's blocks begin with, or an empty string if that is not certain.

    vllm-ascend takes the last part of the model's path, and separates it from the rest with `@`. With a final slash,
    some of its keys have no name. The yuanrong backend shortens keys, but then adds a hash of the whole one.
    """
    if not block_format or "VLLM_MODEL_REDIRECT_PATH" in block_format:
        return ""
    return group.model.rpartition("/")[2].partition("@")[0][:MAX_NAME_LENGTH]


def get_hash_seed(group: Group, block_format: BlockFormat) -> str:
    """Return the seed that yrnode has chosen for the group, or an empty string if a rank gets another one."""
    seed = str(group.hash_seed)
    return seed if block_format.get(HASH_SEED_VARIABLE) == frozenset({seed}) else ""


def stores_in_workers(cluster: Cluster, block_format: BlockFormat) -> bool:
    return cluster.datasystem.enabled and block_format.get(STORE_BACKEND) == frozenset({json.dumps("yuanrong")})


def has_blocks_in_store(transfer: object) -> bool:
    """Whether a rank with this `--kv-transfer-config` reads or writes blocks in an external cache."""
    return bool(list(_list_store_settings(transfer)))


def _may_use_store(cluster: Cluster, group: Group, server: layout.Server) -> bool:
    flags, transfer = _read_flags(group, server)
    may_have_store_in_file = "config" in flags and not transfer and cluster.datasystem.enabled
    return may_have_store_in_file or has_blocks_in_store(transfer)


def _read_flags(group: Group, server: layout.Server) -> tuple[dict[str, Any], Any]:
    """Return the rank's flags, and its `--kv-transfer-config`."""
    flags = parse_flags(merge_rank_args(group, server.node, server.first_rank))
    return flags, flags.get(KV_TRANSFER_KEY) or build_transfer_config(group, None, 0)


def _select_settings(cluster: Cluster, group: Group, server: layout.Server) -> dict[str, str]:
    flags, transfer = _read_flags(group, server)
    settings = _select_group_keys(group) | _select_flags(group, flags)
    for store in _list_store_settings(transfer):
        settings.update(_list_harmful_values(STORE, store))
    return settings | _select_variables(cluster, group, server)


def _select_group_keys(group: Group) -> dict[str, str]:
    return {"model": group.model, "tensor_parallel": str(group.tensor_parallel)}


def _select_flags(group: Group, flags: Mapping[str, Any]) -> dict[str, str]:
    names = flags.keys() - {KV_TRANSFER_KEY}
    # Another size than that of `tensor_parallel` is only a warning in a short spelling such as `-tp`.
    if str(flags.get("tensor-parallel-size")) == str(group.tensor_parallel):
        names.remove("tensor-parallel-size")
    return dict(setting for name in sorted(names) for setting in _list_harmful_values(name, flags[name]))


def _list_store_settings(transfer: object) -> Iterator[Mapping[str, Any]]:
    """Yield the `kv_connector_extra_config` of each store that reads or writes. A decode rank's does neither."""
    for connector in list_connectors(transfer):
        writes = connector.role != "kv_consumer" or any(map(connector.extra.get, _CONSUMER_WRITES))
        if connector.kind is ConnectorKind.STORE and (writes or connector.reads_cache):
            yield connector.extra


def _remove_negation(flag: str) -> str:
    """Return the flag's positive form.

    vLLM switches `enable-…` off with `no-enable-…`, and since 0.35 also with `disable-…`.
    """
    return re.sub(r"^disable-", "enable-", flag.removeprefix("no-"))


_HARMLESS_SETTINGS = frozenset(map(_remove_negation, block_settings.HARMLESS_FLAGS))


def _list_harmful_values(flag: str, value: Any) -> Iterator[tuple[str, str]]:
    if _remove_negation(flag) in _HARMLESS_SETTINGS or flag.startswith(_FAKE_VLLM_PREFIX):
        return
    if isinstance(value, dict):
        for key in value.keys() - block_settings.HARMLESS_KEYS.get(flag, frozenset()):
            yield f"{flag}.{key}", json.dumps(value[key], sort_keys=True)
    elif str(value) != block_settings.DEFAULTS.get(flag):
        yield flag, json.dumps(value)


def _select_variables(cluster: Cluster, group: Group, server: layout.Server) -> dict[str, str]:
    env = merge_rank_env(cluster, group, server.node, server.first_rank)
    env = expand_variables(env, {HASH_SEED_VARIABLE: str(group.hash_seed)})
    if plugins := env.get("VLLM_PLUGINS"):
        # yrnode's own plug-in does not change the content of blocks.
        env["VLLM_PLUGINS"] = ",".join(name for name in plugins.split(",") if name != PLUGIN)
    harmful = filter(block_settings.is_harmful_variable, env)
    return {name: env[name] for name in harmful if name not in group.unset}
