"""Find flags with which a rank needs other NPUs than it gets. The parser accepts them: stored revisions must open."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.arguments import merge_node_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.preflight.finding import Finding, PreflightContext

NAME = "devices of a rank"


def check_rank_devices(context: PreflightContext) -> list[Finding]:
    return evaluate_rank_devices(context.host.cluster)


def evaluate_rank_devices(cluster: Cluster) -> list[Finding]:
    """For all nodes, because a group cannot start without any of them."""
    found = (finding for name, group in cluster.groups.items() for finding in _evaluate_group(name, group))
    return list(dict.fromkeys(found))


def _evaluate_group(name: str, group: Group) -> Iterator[Finding]:
    given = layout.get_devices_per_rank(group)
    for node in layout.list_group_nodes(group):
        args = merge_node_args(group, node)
        if (nodes := str(args.get("nnodes"))).isdecimal() and int(nodes) > 1:
            message = f"{name} has nnodes: {nodes}, but each rank gets all its NPUs on one node and starts only there"
            yield Finding.blocker(NAME, message, "", "remove nnodes, and choose sizes with which a rank fits a node")
        elif (needed := layout.count_devices(group, args)) != given:
            message = f"with groups.{name}.nodes.{node}.args a rank uses {needed} NPUs, and it gets {given}"
            advice = f"write {' and '.join(layout.PARALLEL_FLAGS)} only in groups.{name}.args"
            yield (Finding.blocker if needed > given else Finding.warning)(NAME, message, "", advice)
