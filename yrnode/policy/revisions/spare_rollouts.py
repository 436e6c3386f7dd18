"""Decide with which revisions a spare would run etcd, the router and the services.

Each node keeps these states for itself. A spare copies them from the others, so that it brings no pending revision
into service, also for a target that ran only on the lost node.
"""

from __future__ import annotations

from yrnode.model.facts import Facts
from yrnode.model.revision import RolloutState


def is_idle_spare(facts: Facts) -> bool:
    return not facts.components and facts.node_name in facts.revisions.spares.machines


def copy_rollouts(facts: Facts) -> dict[str, RolloutState]:
    """Return the rollout state of each target, as the other nodes report it.

    During a rollout, the state before it counts.
    """
    revisions = facts.revisions
    targets = revisions.rendered[revisions.current].targets
    copied: dict[str, RolloutState] = {}
    for name, node in facts.cluster.nodes.items():
        for target, reported in node.health.revisions.components.items() if name != facts.node_name else ():
            state = reported.rollout
            is_earlier = target not in copied or state.attempt < copied[target].attempt
            if target in targets and state.revision in revisions.rendered and is_earlier:
                copied[target] = state
    return copied
