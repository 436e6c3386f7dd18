"""A service changes on one node after another. No group restarts for that."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.declarations import dump_for_digest
from yrnode.config.port_filter import has_inner_ports, select_filter_setting
from yrnode.config.service import Service
from yrnode.model.layout import name_service
from yrnode.model.lifecycle import Tier
from yrnode.model.rollout_target import RolloutTarget, StatePlace
from yrnode.programs.base.rollout_rules import RolloutRules, TargetSettings


def _describe_targets(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, TargetSettings]:
    """Describe the services as rollout targets. A part of a group changes with that group."""
    services = cluster.services.items()
    return {
        name_service(key): _describe_service(cluster, key, service)
        for key, service in services
        if not service.part_of
    }


def _describe_service(cluster: Cluster, key: str, service: Service) -> TargetSettings:
    target = RolloutTarget(
        tier=Tier.SERVICE,
        component_nodes={name_service(key): service.nodes},
        state_place=StatePlace.OWN_NODES,
        is_node_by_node=True,
        uses_scripts=True,
        needed_by=service.needed_by,
    )
    values = dump_for_digest(service)
    settings = {f"services.{key}": values, **(select_filter_setting(cluster) if has_inner_ports(service) else {})}
    # Its process on one node does not depend on the other nodes.
    return TargetSettings(target, settings, resolved={f"services.{key}": values | {"nodes": None}})


ROLLOUT = RolloutRules(_describe_targets)
