"""The settings of all workers change together, because they share one hash ring."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.declarations import dump_for_digest
from yrnode.config.layout import get_coordinator_address
from yrnode.config.port_filter import select_filter_setting
from yrnode.model.layout import CACHE_GROUP, GroupLayout
from yrnode.model.lifecycle import Tier
from yrnode.model.rollout_target import RolloutTarget, StatePlace
from yrnode.programs.base.rollout_rules import RolloutRules, TargetSettings
from yrnode.programs.datasystem.worker_spec import WORKER_COMPONENT


def _describe_targets(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, TargetSettings]:
    is_enabled = cluster.datasystem.enabled
    target = RolloutTarget(
        tier=Tier.CACHE,
        component_nodes={WORKER_COMPONENT: nodes if is_enabled else ()},
        state_place=StatePlace.GROUP_RECORD,
    )
    values = {
        "datasystem": dump_for_digest(cluster.datasystem),
        "bin.dscli": cluster.bin.dscli,
        "nodes": {node: {"address": cluster.nodes[node].address} for node in nodes},
        "users of the workers' sockets": sorted({group.user for group in cluster.groups.values() if group.user}),
        **select_filter_setting(cluster),
    }
    if version := cluster.datasystem.version:
        values["datasystem.version"] = version
    return {CACHE_GROUP: TargetSettings(target, values if is_enabled else {})}


def _build_layouts(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, GroupLayout]:
    if not cluster.datasystem.enabled:
        return {}
    addresses = {node: get_coordinator_address(cluster, node) for node in nodes}
    return {CACHE_GROUP: GroupLayout(nodes, is_cache=True, coordinator_addresses=addresses)}


def _copy_settings(source: Cluster, destination: Cluster) -> Cluster:
    """Copy the worker's settings from the running revision.

    The worker of a new node joins the running cache, with the same settings as the others.
    """
    programs = destination.bin.model_copy(update={"dscli": source.bin.dscli})
    return destination.model_copy(update={"datasystem": source.datasystem, "bin": programs})


ROLLOUT = RolloutRules(_describe_targets, _build_layouts, copy_settings=_copy_settings)
COORDINATOR_ROLLOUT = RolloutRules(lambda *_: {}, copy_settings=_copy_settings)
"""The coordinators are a part of the workers' target."""
