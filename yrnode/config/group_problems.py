"""Find settings of a group that contradict the way in which its ranks are spread over servers and nodes."""

from collections.abc import Iterator

from yrnode.config import layout
from yrnode.config.arguments import list_arg_tables
from yrnode.config.cluster import Cluster
from yrnode.config.error_messages import suggest_word
from yrnode.config.group import FAULT_TOLERANCE_FLAGS, Group
from yrnode.config.service import HEAD_PLACEHOLDER
from yrnode.config.yaml import KeyPath, KeyProblem


def find_part_problems(name: str, group: Group) -> Iterator[KeyProblem]:
    """Check `nodes_per_rank`. The servers of the group can be listed only if this finds nothing."""
    path: KeyPath = ("groups", name, "nodes_per_rank")
    size = group.nodes_per_rank
    if size == 1:
        return
    count = len(layout.list_group_nodes(group))
    devices = layout.get_devices_per_rank(group)
    if crowded := next((node for node, ranks in group.ranks.items() if ranks > 1), None):
        yield ("groups", name, "ranks", crowded), "with nodes_per_rank, a node runs one part of one rank; use 1"
    elif count % size:
        yield path, f"the number of nodes in ranks is {count}; name {size} nodes for each rank there, each with 1"
    if devices % size:
        text = f"the number of NPUs of a rank is {devices}, which {size} nodes cannot share equally"
        yield path, f"{text}; correct tensor_parallel, or pipeline-parallel-size in args"
    if group.mode == "hybrid":
        yield ("groups", name, "mode"), "with nodes_per_rank, a server has only one rank; use external"
    for table, args in list_arg_tables(("groups", name), group):
        for flag in args.keys() & {"nnodes", "node-rank"}:
            yield (*table, flag), "it is derived from nodes_per_rank and ranks; remove it"
        for flag in filter(args.get, FAULT_TOLERANCE_FLAGS):
            yield (*table, flag), "yrnode cannot recover a rank on several nodes inside the engines; remove it"
        if args.get(layout.EXECUTOR_FLAG) not in (None, group.args.get(layout.EXECUTOR_FLAG)):
            yield (
                (*table, layout.EXECUTOR_FLAG),
                "all parts of a rank need the same value; set it in the group's args",
            )


def find_per_rank_problems(name: str, group: Group) -> Iterator[KeyProblem]:
    """Yield the problems of `per_rank`, each of whose entries must belong to a server."""
    if not group.per_rank:
        return
    servers = {str(server.first_rank): server for server in layout.list_group_servers(name, group) if not server.part}
    size = layout.get_data_parallel_size(group)
    for rank, settings in group.per_rank.items():
        path: KeyPath = ("groups", name, "per_rank", rank)
        if int(rank) >= size:
            yield path, f"there is no rank {rank}; the last one is {size - 1}"
        elif rank not in servers:
            first = max(int(number) for number in servers if int(number) < int(rank))
            yield path, f"with mode: {group.mode}, it shares the server of rank {first}; use {first}"
        elif settings.port is not None and servers[rank].port is None:
            yield (*path, "port"), f"the server of rank {rank} is headless; remove it"
        elif settings.args.get("api-server-count") and servers[rank].port is None:
            yield (*path, "args", "api-server-count"), f"the server of rank {rank} is headless; remove it"


def find_member_problems(cluster: Cluster) -> Iterator[KeyProblem]:
    """Check `part_of` of the services, and that Ray runs on each node of a rank that needs it."""
    for key, service in cluster.services.items():
        path: KeyPath = ("services", key)
        if service.part_of is None:
            if any(HEAD_PLACEHOLDER in text for text in (*service.argv, *service.env.values())):
                yield path, f"{HEAD_PLACEHOLDER} is an address of its group; set part_of, or the address itself"
            continue
        group = cluster.groups.get(service.part_of)
        if group is None:
            advice = suggest_word(service.part_of, cluster.groups)
            yield (*path, "part_of"), f"there is no group {service.part_of}; {advice}"
            continue
        if service.needed_by:
            yield (*path, "needed_by"), f"as a part of {service.part_of}, it serves no other group; remove it"
        for index, node in enumerate(service.nodes):
            if node in cluster.nodes and not group.ranks.get(node):
                text = f"{node} has no rank of {service.part_of}; remove it, or use needed_by instead of part_of"
                yield (*path, "nodes", index), text
    for name, group in cluster.groups.items():
        if layout.is_spread_by_ray(group):
            served = {
                node for service in layout.list_group_services(cluster, name).values() for node in service.nodes
            }
            if missing := next((node for node in layout.list_group_nodes(group) if node not in served), None):
                text = f"Ray must run on {missing}; add a service with `ray start --block` and part_of: {name}"
                yield ("groups", name, "args", layout.EXECUTOR_FLAG), text
