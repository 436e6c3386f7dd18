"""How many requests the servers of a group compute at once."""

from __future__ import annotations

from yrnode.config.arguments import merge_rank_args
from yrnode.config.group import Group
from yrnode.config.layout import Server, list_group_servers
from yrnode.config.vllm_arguments import parse_flags
from yrnode.relay.messages import DEFAULT_CAPACITY


def compute_capacity(server: Server, group: Group) -> int:
    """Return the sum of `max-num-seqs` over the engines behind the server's port."""
    servers = list_group_servers(server.group, group) if group.mode == "headless" else (server,)
    return sum(each.rank_count * _read_max_sequences(each, group) for each in servers if each.part == 0)


def _read_max_sequences(server: Server, group: Group) -> int:
    """A file of `--config` is not read, because it may exist only on the rank's node."""
    flags = parse_flags(merge_rank_args(group, server.node, server.first_rank))
    value = str(flags.get("max-num-seqs"))
    return int(value) if value.isdecimal() and int(value) else DEFAULT_CAPACITY
