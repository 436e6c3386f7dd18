"""Find flags with which a rank needs other NPUs than it gets. The parser accepts them: stored revisions must open."""

from __future__ import annotations

from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.arguments import get_rank_settings, merge_rank_args
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "devices of a rank"


def check_rank_devices(context: PreflightContext) -> list[Finding]:
    return evaluate_rank_devices(context.host.cluster)


def evaluate_rank_devices(cluster: Cluster) -> list[Finding]:
    """Check the devices of the ranks on all nodes, because a group cannot start without any of them."""
    found = (finding for name, group in cluster.groups.items() for finding in _evaluate_group(name, group))
    return list(dict.fromkeys(found))


def _evaluate_group(name: str, group: Group) -> Iterator[Finding]:
    given = layout.get_devices_per_rank(group)
    for server in layout.list_distinct_servers(group):
        args = merge_rank_args(group, server.node, server.first_rank)
        if (nodes := str(args.get("nnodes"))).isdecimal() and int(nodes) > 1:
            message = f"{name} has nnodes: {nodes}, but each rank gets all its NPUs on one node and starts only there"
            yield Finding.blocker(NAME, message, "", f"remove nnodes, and set nodes_per_rank in groups.{name}")
        elif (needed := layout.count_devices(group, args)) != given:
            is_own = not get_rank_settings(group, server.first_rank).args.keys().isdisjoint(layout.PARALLEL_FLAGS)
            table = f"per_rank.{server.first_rank}" if is_own else f"nodes.{server.node}"
            message = f"with groups.{name}.{table}.args a rank uses {needed} NPUs, and it gets {given}"
            advice = f"set {' and '.join(layout.PARALLEL_FLAGS)} only in groups.{name}.args"
            yield (Finding.blocker if needed > given else Finding.warning)(NAME, message, "", advice)
