"""Find out which `vllm serve` commands form one group."""

from collections.abc import Hashable, Sequence

from yrnode.extras.importer.addresses import is_address, is_loopback
from yrnode.extras.importer.model.import_notes import ImportNotes
from yrnode.extras.importer.vllm import ServeCommand

_ROLE_ORDER = ("producer", "consumer", "both")


def group_servers(servers: Sequence[ServeCommand], notes: ImportNotes) -> list[list[ServeCommand]]:
    """Group the servers that connect to the same rank 0. Prefill groups come first, each in the order of ranks."""
    by_key: dict[Hashable, list[dict[tuple[int, int], ServeCommand]]] = {}
    for server in servers:
        position = server.first_rank, server.part
        twins = by_key.setdefault(_identify_group(server), [])
        group = next((group for group in twins if position not in group), None)
        if group is not None:
            group[position] = server
        elif twins and is_address(server.first_node_address):
            reason = "left out, because another script starts the same rank of the same group"
            notes.not_read.add(server.source, f"rank {server.first_rank}", reason)
        else:
            twins.append({position: server})
    groups = [[group[position] for position in sorted(group)] for twins in by_key.values() for group in twins]
    for members in groups:
        _report_missing_ranks(members, notes)
    return sorted(groups, key=lambda group: _ROLE_ORDER.index(group[0].role))


def _identify_group(server: ServeCommand) -> Hashable:
    if server.rank_count >= server.group_size and server.nodes_per_rank == 1:
        return server
    address = server.first_node_address
    # vLLM's default is a loopback address, which only the ranks of one node share.
    node = server.process.address if not address or is_loopback(address) else ""
    return address, node, server.rpc_port, str(server.args.get("master-port")), server.group_size, server.role


def _report_missing_ranks(group: Sequence[ServeCommand], notes: ImportNotes) -> None:
    reason = "no script starts them; import the scripts of all nodes together"
    size = group[0].group_size
    ranks = [server for server in group if server.part == 0] or group[:1]
    ends = [0, *(server.first_rank + server.rank_count for server in ranks)]
    starts = [*(server.first_rank for server in ranks), size]
    for server, first, end in zip((*ranks, ranks[-1]), ends, starts, strict=True):
        if first < end:
            text = f"rank {first}" if first == end - 1 else f"ranks {first} to {end - 1}"
            notes.unresolved.add(server.source, f"{text} of {size}", reason)
        elif first > end:
            reason_of_overlap = "started twice, or beyond --data-parallel-size; correct ranks in the cluster file"
            notes.unresolved.add(server.source, f"rank {end} of {size}", reason_of_overlap)
    node_count = len(ranks) * group[0].nodes_per_rank
    if len(group) < node_count:
        notes.unresolved.add(group[0].source, f"{node_count - len(group)} of the nodes of --nnodes", reason)
