"""The members of etcd restart one at a time, and their revision is kept outside of etcd."""

from __future__ import annotations

from yrnode.config.cluster import Cluster
from yrnode.config.declarations import dump_for_digest
from yrnode.config.layout import list_etcd_nodes
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.lifecycle import Tier
from yrnode.model.rollout_target import RolloutTarget, StatePlace
from yrnode.programs.base.rollout_rules import RolloutRules, TargetSettings


def _describe_targets(cluster: Cluster, nodes: tuple[str, ...]) -> dict[str, TargetSettings]:
    target = RolloutTarget(
        tier=Tier.ETCD,
        component_nodes={ETCD_COMPONENT: list_etcd_nodes(cluster)},
        state_place=StatePlace.EVERY_NODE,
        is_node_by_node=True,
        needs_quorum=True,
    )
    own = {f"etcd.{key}": value for key, value in dump_for_digest(cluster.etcd).items()}
    values = {} if cluster.etcd.external else {**own, "bin.etcd": cluster.bin.etcd}
    return {ETCD_COMPONENT: TargetSettings(target, values)}


ROLLOUT = RolloutRules(_describe_targets)
