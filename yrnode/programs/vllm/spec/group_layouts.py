"""Describe where each group runs, and what it shares with the others."""

from __future__ import annotations

from yrnode.config import layout
from yrnode.config.arguments import merge_rank_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.peers import list_peers
from yrnode.config.ports import list_group_port_usages
from yrnode.config.start_timeouts import compute_group_timeout
from yrnode.injected.cache_plugin import block_settings
from yrnode.model.layout import STORE_BACKEND, BlockFormat, GroupLayout
from yrnode.programs.vllm.spec.block_format import (
    STORE,
    compute_block_format,
    compute_transfer_format,
    get_hash_seed,
    get_key_name,
    select_pairing,
    stores_in_workers,
)
from yrnode.programs.vllm.spec.decode_ranks import is_decode_group, is_prefill_group, list_prefill_groups
from yrnode.programs.vllm.spec.hash_seeds import list_fixed_seed_groups


def build_group_layouts(cluster: Cluster) -> dict[str, GroupLayout]:
    return {name: _build_layout(cluster, name, group) for name, group in cluster.groups.items()}


def _build_layout(cluster: Cluster, name: str, group: Group) -> GroupLayout:
    nodes = layout.list_group_nodes(group)
    blocks = compute_block_format(cluster, group)
    served = merge_rank_args(group, nodes[0], 0).get("served-model-name") or group.model
    peers = list_peers(cluster, name)
    transfer = compute_transfer_format(cluster, group) if peers else {}
    return GroupLayout(
        nodes,
        rank_count=layout.get_data_parallel_size(group),
        resources={node: _list_resources(cluster, name, node) for node in nodes},
        block_format=blocks,
        key_format=_compute_key_format(cluster, name, blocks),
        peers=peers,
        prefill_groups=list_prefill_groups(cluster, name),
        transfer_format=transfer,
        pairing=select_pairing(transfer),
        hands_off=layout.hands_off(cluster, name),
        tolerant_ranks=_list_tolerant_ranks(name, group),
        key_name=get_key_name(group, blocks),
        hash_seed=get_hash_seed(group, blocks),
        has_fixed_seed=name in list_fixed_seed_groups(cluster),
        stores_in_workers=stores_in_workers(cluster, blocks),
        served_names=frozenset(map(str, served if isinstance(served, tuple) else (served,))),
        start_timeout_s=compute_group_timeout(cluster, name),
    )


def _list_tolerant_ranks(name: str, group: Group) -> dict[str, str]:
    if not layout.has_fault_tolerance(group):
        return {}
    return {server.name: server.node for server in layout.list_group_servers(name, group)}


def _list_resources(cluster: Cluster, name: str, node: str) -> frozenset[str]:
    """Return the ports and NPUs that the group uses on the node.

    HCCL's ports are left out: each device uses the one with its own number.
    """
    ports = (port for use in list_group_port_usages(cluster, name, node) for port in range(use.first, use.last + 1))
    devices = layout.list_node_devices(cluster.groups[name], node)
    return frozenset((*(f"port {port}" for port in ports), *(f"NPU {device}" for device in devices)))


def _compute_key_format(cluster: Cluster, name: str, blocks: BlockFormat) -> BlockFormat:
    """Return the settings in which the group differs from none that may share its blocks. `blocks`: its own.

    They are those of `block_format.py`. But a decode rank stores its blocks for prefill, so it takes from prefill the
    settings in which the two roles differ by design.
    """
    if not blocks:
        return {}
    prefill = _find_prefill_format(cluster, name)
    borrowed = {setting for setting in (*prefill, *blocks) if prefill and _differs_by_role(setting, blocks)}
    own = {setting: values for setting, values in blocks.items() if setting not in borrowed}
    own["model"] = frozenset(model.rstrip("/") for model in blocks["model"])
    return own | {setting: values for setting, values in prefill.items() if setting in borrowed}


def _find_prefill_format(cluster: Cluster, name: str) -> BlockFormat:
    """Return that of the first prefill group with the same model and a store, if this is a decode group."""
    decode = cluster.groups[name]
    if not is_decode_group(decode):
        return {}
    peers = [cluster.groups[peer] for peer in list_peers(cluster, name)]
    # Behind a router of the user's own, only the roles show which groups work together.
    peers = peers or list(filter(is_prefill_group, cluster.groups.values()))
    with_same_model = (peer for peer in peers if peer.model.rstrip("/") == decode.model.rstrip("/"))
    return next(filter(None, (compute_block_format(cluster, peer) for peer in with_same_model)), {})


def _differs_by_role(setting: str, decode: BlockFormat) -> bool:
    if setting in block_settings.PIPELINE_SETTINGS:
        # Only then does decode divide its blocks as prefill's stages do.
        return f"{STORE}.prefill_pp_size" in decode
    is_of_store = setting.startswith(f"{STORE}.") and setting != STORE_BACKEND
    return is_of_store or setting in block_settings.ROLE_SETTINGS
