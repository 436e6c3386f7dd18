"""The ranks of a group change together, with a new generation."""

from __future__ import annotations

from yrnode.config import hccl, layout
from yrnode.config.arguments import merge_node_args, merge_node_env
from yrnode.config.cluster import Cluster
from yrnode.config.datasystem import CircuitBreaker
from yrnode.config.declarations import dump_for_digest
from yrnode.config.peers import find_peer
from yrnode.config.port_filter import select_filter_setting
from yrnode.config.served_models import collect_api_keys
from yrnode.config.stored_values import select_replaced_keys
from yrnode.model.flag_check import FlagCheck
from yrnode.model.layout import GroupLayout, name_service
from yrnode.model.lifecycle import Tier
from yrnode.model.rollout_target import GENERATED_KEY_SETTING, HANDOFF_SETTING, RolloutTarget, StatePlace
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.rollout_rules import RolloutRules, Settings, TargetSettings
from yrnode.programs.vllm.spec.api_key import API_KEY_VARIABLE
from yrnode.programs.vllm.spec.block_format import compute_block_format
from yrnode.programs.vllm.spec.group_layouts import build_group_layouts


def _describe_targets(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, TargetSettings]:
    shared = select_filter_setting(cluster)
    return {name: _describe_group(cluster, name, shared) for name in cluster.groups}


def _describe_group(cluster: Cluster, name: str, shared: Settings) -> TargetSettings:
    servers = layout.list_group_servers(name, cluster.groups[name])
    parts = layout.list_group_services(cluster, name).items()
    services = {name_service(key, name): service.nodes for key, service in parts}
    target = RolloutTarget(
        tier=Tier.ENGINE,
        component_nodes={server.name: (server.node,) for server in servers} | services,
        state_place=StatePlace.GROUP_RECORD,
        uses_scripts=True,
    )
    values = {**_select_group(cluster, name), **shared}
    return TargetSettings(target, values, resolved=_resolve_group(cluster, name, values))


def _select_group(cluster: Cluster, name: str) -> Settings:
    group = cluster.groups[name]
    nodes = layout.list_group_nodes(group)
    settings: dict[str, object] = {
        f"groups.{name}": dump_for_digest(group),
        "env": cluster.env,
        "nodes": {node: {"env": cluster.nodes[node].env, "nic": cluster.nodes[node].nic} for node in nodes},
        "bin.vllm": cluster.bin.vllm,
        f"node of rank 0 of {name}": nodes[0],
        f"first HCCL port of {name}": hccl.get_derived_base(cluster, name),
    }
    for key, service in layout.list_group_services(cluster, name).items():
        settings[f"services.{key}"] = dump_for_digest(service)
    if layout.resumes_streams(cluster):
        settings["router.relay"] = True
    if layout.hands_off(cluster, name):
        # Ranks that have started for another router may lack the hook, and have not proved it.
        settings[HANDOFF_SETTING] = True
    if cluster.generated_key and API_KEY_VARIABLE not in group.unset and not any(collect_api_keys(cluster, group)):
        settings[GENERATED_KEY_SETTING] = "set"
    settings |= select_replaced_keys(cluster, [name])
    if group.hash_seed:
        settings[f"hash seed of {name}"] = group.hash_seed
    breaker = cluster.datasystem.breaker
    if breaker != CircuitBreaker() and compute_block_format(cluster, group):
        settings["datasystem.breaker"] = dump_for_digest(breaker)
    if cluster.datasystem.version and compute_block_format(cluster, group):
        settings["datasystem.version"] = cluster.datasystem.version
    if cluster.is_secured and (keys := cluster.datasystem.own_keys) and compute_block_format(cluster, group):
        settings["access keys in datasystem.args"] = keys.variables
    if group.has_config_file and not group.overrides_config_file:
        settings[f"default flags of {name}"] = "left to its config file"
    if group.kv_connector.ascend_store is not None:
        settings[f"Remote H2D of {name}"] = bool(cluster.datasystem.remote_h2d)
    if group.kv_connector.mooncake is not None:
        peer = cluster.groups[find_peer(cluster, name) or ""]
        settings[f"sizes of the peer of {name}"] = [layout.get_data_parallel_size(peer), peer.tensor_parallel]
    return settings


def _resolve_group(cluster: Cluster, name: str, settings: Settings) -> Settings:
    """Replace the tables that override each other by their result on each node."""
    group = cluster.groups[name]
    key = f"groups.{name}"
    nodes = [
        (
            node,
            group.ranks[node],
            cluster.nodes[node].nic,
            layout.list_node_devices(group, node),
            merge_node_args(group, node),
            merge_node_env(cluster, group, node),
            *(item for item in settings[key]["nodes"].get(node, {}).items() if item[0] not in ("args", "env")),
        )
        for node in layout.list_group_nodes(group)
    ]
    resolved = dict.fromkeys(("ranks", "devices", "args", "env", "nodes"))
    return {key: settings[key] | resolved, "env": None, "nodes": nodes}


def _build_layouts(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, GroupLayout]:
    return build_group_layouts(cluster)


def _check_flags(new: ComponentSpec, running: ComponentSpec | None) -> FlagCheck:
    # Imported here, because the daemon does not need it for its start.
    from yrnode.programs.vllm.preflight.vllm_flags import check_flags

    return check_flags(new, running)


ROLLOUT = RolloutRules(_describe_targets, _build_layouts, _check_flags)
