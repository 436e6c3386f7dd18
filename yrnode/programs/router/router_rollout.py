"""A router keeps its process if only its groups change, except the layerwise proxy, which has no API for that.

With `router.node` it changes on its old and its new node at once. With `router.nodes` it changes on one node after
another, and starts on a further node with `apply`, as a service does.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.config import layout
from yrnode.config.arguments import merge_node_args, merge_node_env
from yrnode.config.cluster import Cluster
from yrnode.config.declarations import dump_for_digest
from yrnode.config.port_filter import select_filter_setting
from yrnode.config.routed_groups import build_router_layout
from yrnode.config.router import Router
from yrnode.config.stored_values import select_replaced_keys
from yrnode.model.layout import KEEPALIVED, RELAY, ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.rendered import LISTENER_DIGEST, RELAY_DIGEST, name_process_digest
from yrnode.model.rollout_target import GENERATED_KEY_SETTING, HANDOFF_SETTING, RolloutTarget, StatePlace
from yrnode.programs.base.rollout_rules import RolloutRules, Settings, TargetSettings

_ROUTED = ("router.groups", "router.prefill", "router.decode", "models behind the router")


def _describe_targets(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, TargetSettings]:
    router = cluster.router
    if router is not None and router.nodes:
        return {ROUTER: _add_relay(_describe_several(cluster, router), router)} | _describe_keepalived(
            cluster, router
        )
    target = RolloutTarget(
        tier=Tier.ROUTER,
        component_nodes={ROUTER: router.all_nodes if router else ()},
        state_place=StatePlace.EVERY_NODE,
        uses_scripts=True,
    )
    settings = TargetSettings(target, _select_router(cluster, router) if router else {}, live_keys=_ROUTED)
    return {ROUTER: _add_relay(settings, router)}


def _add_relay(settings: TargetSettings, router: Router | None) -> TargetSettings:
    if router is None or router.relay is None:
        return settings
    own = {key: settings.values[f"router.{key}"] for key in ("relay", "node", "port", "user")}
    own["router"] = router.relay_host, router.own_port, router.resumes_streams
    if router.tls:
        # Only the daemon reads the files, so other names need no restart.
        own["relay"] = {**own["relay"], "tls": True}
    place = {key: own[key] for key in ("node", "port", "user")}
    listener = {
        LISTENER_DIGEST: {**place, "relay": (router.relay_host, router.own_port, router.is_relay, bool(router.tls))}
    }
    if router.is_relay:
        # It gets all other settings from the daemon while it runs.
        return replace(settings, live_keys=(), parts={name_process_digest(ROUTER): own, **listener})
    target = replace(settings.target, component_nodes=dict.fromkeys((ROUTER, RELAY), router.all_nodes))
    return replace(settings, target=target, parts={RELAY_DIGEST: own, **listener})


def _describe_node_by_node(name: str, tier: Tier, router: Router) -> RolloutTarget:
    return RolloutTarget(
        tier=tier,
        component_nodes={name: router.nodes},
        state_place=StatePlace.OWN_NODES,
        is_node_by_node=True,
        uses_scripts=tier is Tier.ROUTER,
    )


def _describe_several(cluster: Cluster, router: Router) -> TargetSettings:
    target = _describe_node_by_node(ROUTER, Tier.ROUTER, router)
    values = {**_select_router(cluster, router), "router.nodes": list(router.nodes)}
    # The process on one node does not depend on the other nodes.
    return TargetSettings(target, values, resolved={"router.nodes": None}, live_keys=_ROUTED)


def _describe_keepalived(cluster: Cluster, router: Router) -> dict[str, TargetSettings]:
    if router.address is None:
        return {}
    values = {
        "router.address": router.address,
        "router.port": router.port,
        "router.nodes": list(router.nodes),
        "bin.keepalived": cluster.bin.keepalived,
        "bin.nft": cluster.bin.nft,
    }
    target = _describe_node_by_node(KEEPALIVED, Tier.SERVICE, router)
    return {KEEPALIVED: TargetSettings(target, values, resolved={"router.nodes": None})}


def _select_router(cluster: Cluster, router: Router) -> Settings:
    groups = {name: cluster.groups[name] for name in layout.list_router_groups(cluster)}
    programs: dict[str, Settings] = {
        "relay": {HANDOFF_SETTING: True} if router.hands_off else {},
        "ascend-proxy": {"bin.python": cluster.bin.python},
        "layerwise-proxy": {
            "bin.python": cluster.bin.python,
            "backends of the router": _list_backends(cluster),
            **select_filter_setting(cluster),
        },
        "vllm-router": {"bin.vllm_router": cluster.bin.vllm_router, **_select_gateway(cluster, router)},
    }
    heads = [(group, layout.get_head_node(group)) for group in groups.values()]
    keys = {
        str(merge_node_args(*head).get("api-key") or merge_node_env(cluster, *head).get("VLLM_API_KEY"))
        for head in heads
    }
    return {
        **{f"router.{key}": value for key, value in dump_for_digest(router).items()},
        **programs.get(router.kind, {}),
        "router.groups": list(router.groups if router.prefill else groups),
        "models behind the router": sorted({str(g.args.get("served-model-name", g.model)) for g in groups.values()}),
        "prefill and decode behind the router": bool(router.prefill),
        "router.api-key": sorted(keys),
        **({GENERATED_KEY_SETTING: "set"} if cluster.generated_key else {}),
        **select_replaced_keys(cluster, groups),
    }


def _list_backends(cluster: Cluster) -> list[str]:
    return [f"{backend.role.value} {backend.url}" for backend in layout.list_backends(cluster)]


def _select_gateway(cluster: Cluster, router: Router) -> Settings:
    """Return the setting for several models behind vllm-router, which changes the router's flags."""
    is_needed = build_router_layout(cluster).models and not router.prefill
    return {"several models behind the router": True} if is_needed else {}


ROLLOUT = RolloutRules(_describe_targets)
