"""Select the settings that determine the processes of each target of a rollout, and compute digests of them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from yrnode.config import hccl, layout
from yrnode.config.arguments import merge_node_args, merge_node_env
from yrnode.config.cluster import Cluster
from yrnode.config.diff import diff_settings
from yrnode.config.router import Router
from yrnode.model.layout import CACHE_GROUP, ETCD_COMPONENT, ROUTER, ROUTER_PROCESS
from yrnode.model.revision import ConfigChange

Settings = dict[str, Any]
"""By key of the cluster file, or by the name of a derived value."""
_DIGEST_LENGTH = 12
_ROUTED = ("router.groups", "router.prefill", "router.decode", "models behind the router")


def select_target_settings(cluster: Cluster, nodes: Sequence[str], scripts_changed_in: int) -> dict[str, Settings]:
    """By target. `nodes`: those of this revision."""
    scripts = {"env_from": [str(script) for script in cluster.env_from]}
    edited = (
        {"env_from, last edited for revision": scripts_changed_in} if cluster.env_from and scripts_changed_in else {}
    )
    settings = {name: {**_select_group(cluster, name), **scripts, **edited} for name in cluster.groups}
    if not cluster.etcd.external:
        settings[ETCD_COMPONENT] = {"etcd.args": cluster.etcd.args, "bin.etcd": cluster.bin.etcd}
    if cluster.datasystem.enabled:
        settings[CACHE_GROUP] = {
            "datasystem": cluster.datasystem.model_dump(mode="json"),
            "bin.dscli": cluster.bin.dscli,
            "nodes": {node: {"address": cluster.nodes[node].address} for node in nodes},
            "users of the workers' sockets": sorted({group.user for group in cluster.groups.values() if group.user}),
        }
    if cluster.router is not None:
        settings[ROUTER] = {**_select_router(cluster, cluster.router), **scripts, **edited}
    return settings


def _select_group(cluster: Cluster, name: str) -> Settings:
    group = cluster.groups[name]
    nodes = layout.list_group_nodes(group)
    settings: Settings = {
        f"groups.{name}": group.model_dump(mode="json", exclude={"restart_with"}),
        "env": cluster.env,
        "nodes": {node: {"env": cluster.nodes[node].env, "nic": cluster.nodes[node].nic} for node in nodes},
        "bin.vllm": cluster.bin.vllm,
        f"node of rank 0 of {name}": nodes[0],
        f"first HCCL port of {name}": hccl.get_derived_base(cluster, name),
    }
    if group.kv_connector.ascend_store is not None:
        settings[f"Remote H2D of {name}"] = bool(cluster.datasystem.remote_h2d)
    if group.kv_connector.mooncake is not None and group.peer is not None:
        peer = cluster.groups[group.peer]
        settings[f"sizes of the peer of {name}"] = [layout.get_data_parallel_size(peer), peer.tensor_parallel]
    return settings


def _select_router(cluster: Cluster, router: Router) -> Settings:
    groups = {name: cluster.groups[name] for name in layout.list_router_groups(cluster)}
    programs: dict[str, Settings] = {
        "ascend-proxy": {"bin.python": cluster.bin.python},
        "vllm-router": {"bin.vllm_router": cluster.bin.vllm_router},
    }
    heads = [(group, layout.get_head_node(group)) for group in groups.values()]
    keys = {
        str(merge_node_args(*head).get("api-key") or merge_node_env(cluster, *head).get("VLLM_API_KEY"))
        for head in heads
    }
    return {
        **{f"router.{key}": value for key, value in router.model_dump(mode="json").items()},
        **programs.get(router.kind, {}),
        "router.groups": [] if router.prefill else list(groups),
        "models behind the router": sorted({str(g.args.get("served-model-name", g.model)) for g in groups.values()}),
        "prefill and decode behind the router": bool(router.prefill),
        "router.api-key": sorted(keys),
    }


def diff_target_settings(old: Settings, new: Settings) -> tuple[ConfigChange, ...]:
    """A node without settings of its own is left out. The ranks show that it joins or leaves a group."""
    changes = diff_settings(old, new)
    return tuple(change for change in changes if (change.old_value or change.new_value) != {"env": {}, "nic": None})


def compute_digests(cluster: Cluster, settings: Mapping[str, Settings]) -> dict[str, str]:
    """By target. Two revisions that only write the same processes in different ways have equal digests."""
    processes = {**settings, **{name: _resolve_group(cluster, name, settings[name]) for name in cluster.groups}}
    if ROUTER in settings:
        processes[ROUTER_PROCESS] = {key: value for key, value in settings[ROUTER].items() if key not in _ROUTED}
    return {target: _compute_digest(values) for target, values in processes.items()}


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
        )
        for node in layout.list_group_nodes(group)
    ]
    resolved = dict.fromkeys(("ranks", "devices", "args", "env", "nodes"))
    return {**settings, key: settings[key] | resolved, "env": None, "nodes": nodes}


def _compute_digest(settings: object) -> str:
    text = json.dumps(settings, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]
