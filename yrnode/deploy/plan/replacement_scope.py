"""Decide which containers get a rolling update, and what has to work after it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import permutations

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_node_groups
from yrnode.config.peers import list_peers
from yrnode.deploy.plan.plan_facts import ObservedHosts, ObservedNode
from yrnode.deploy.plan.replacement_plan import NodeChange, Round, plan_rounds
from yrnode.deploy.plan.replacement_status import build_health, list_unready
from yrnode.model.errors import CommandFailed
from yrnode.model.layout import name_service


@dataclass(frozen=True)
class ReplacementScope:
    """The plan for a rolling update of containers: its rounds, and what need not work after them."""

    rounds: Sequence[Round] = ()
    has_begun: bool = False
    """Whether one of the nodes is already stopped, or an earlier run was interrupted there."""
    idle_groups: frozenset[str] = frozenset()
    ignored: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The components of each node whose failure does not count against its new container."""

    @property
    def nodes(self) -> list[str]:
        return [name for planned in self.rounds for name in planned.nodes]


def plan_replacement(hosts: ObservedHosts, running: Cluster, *, has_other_changes: bool) -> ReplacementScope:
    """Plan the rolling update of the outdated containers. It has no rounds if the cluster is stopped.

    `running` is the stored revision, with which the new containers start. `has_other_changes` means that a rollout
    follows, which may repair the groups that do not serve now.
    """
    members = [node for node in hosts.nodes if node.name in running.nodes]
    _reject_mixed_images(members, running)
    changing = [n for n in members if n.is_interrupted or (n.has_outdated_container and (n.is_running or n.revision))]
    if hosts.is_stopped or not changing:
        return ReplacementScope()
    statuses = {node.name: node.status for node in members}
    for status in filter(None, statuses.values()):
        if paused := ", ".join(status["service"]["paused"]):
            raise CommandFailed(f"{paused} is paused, and would not start in a new container; run yrnode resume")
    begun = [node.name for node in changing if not node.is_undisturbed]
    health = build_health(statuses)
    if has_other_changes:
        health = build_health(statuses, health.groups.keys() - {*health.ready_groups, *health.list_groups(begun)})
    joined = [(name, *group.restart_with) for name, group in running.groups.items()]
    if any(node.container and node.container.changes_image for node in changing):
        # Two versions of vLLM may be unable to exchange blocks.
        joined += ((name, *list_peers(running, name)) for name in running.groups)
    changes = [
        NodeChange(n.name, n.is_running, n.is_interrupted, n.container.has_moves) for n in changing if n.container
    ]
    ignored = {node.name: _list_ignored(node, running) for node in changing}
    return ReplacementScope(plan_rounds(changes, health, joined), bool(begun), health.idle_groups, ignored)


def _reject_mixed_images(members: Sequence[ObservedNode], running: Cluster) -> None:
    """Raise CommandFailed if one host of a replica would keep its image by default while another changes it."""
    containers = {node.name: node.container for node in members if node.container}
    for (one, changed), (other, kept) in permutations(containers.items(), 2):
        if not (changed.changes_image and kept.keeps_image) or changed.image_id == kept.image_id:
            continue
        for group in list_node_groups(running, one):
            if {group, *list_peers(running, group)}.intersection(list_node_groups(running, other)):
                images = (
                    f"{changed.image} ({changed.image_id}) on {one}, and {kept.image} ({kept.image_id}) on {other}"
                )
                advice = "choose one that all hosts have, with deploy.image or --image"
                raise CommandFailed(f"{group} would run on mixed images: {images}; {advice}")


def _list_ignored(node: ObservedNode, running: Cluster) -> list[str]:
    if node.is_undisturbed:
        return list_unready(node.status)
    # Their earlier state is not known. A group that needs one of them still has to serve.
    return list(map(name_service, running.services))
