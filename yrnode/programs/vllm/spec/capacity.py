"""How many requests the servers of a group compute at once, and how many the relay sends them."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from yrnode.config.arguments import merge_rank_args, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import Server, list_group_servers
from yrnode.relay.protocol.messages import DEFAULT_CAPACITY

QUEUE_SHARE = 0.25
"""A rank's own queue, as a share of its capacity. It refills the batch while the next requests are on their way, and
delays a request by this share of a response."""
DECODE_QUEUE_SHARE = 1.0
"""A request counts at its decode rank while prefill still has it."""
_ARRIVAL_ORDER = "fcfs"


def compute_capacity(server: Server, group: Group) -> int:
    """Return how many requests the engines behind the server's port run at once. It may be a guess."""
    engines = _list_engines(server, group)
    return sum(count * (_read_max_sequences(flags) or DEFAULT_CAPACITY) for count, flags in engines)


def compute_max_load(cluster: Cluster, server: Server) -> int | None:
    """Return the load at which the relay keeps further requests, or None if it leaves their order to vLLM."""
    router = cluster.router
    if router is None or not router.has_fair_queue:
        return None
    group = cluster.groups[server.group]
    follows_prefill = server.group in router.decode_groups
    engines = [flags for _, flags in _list_engines(server, group)]
    prefill_engines = _list_prefill_engines(cluster, router.prefill_groups) if follows_prefill else []
    if not all(map(_read_max_sequences, engines)) or not all(map(_schedules_by_arrival, engines + prefill_engines)):
        return None
    return add_own_queue(compute_capacity(server, group), follows_prefill=follows_prefill)


def add_own_queue(capacity: int, *, follows_prefill: bool = False) -> int:
    """Return how many requests a rank runs and queues together."""
    return capacity + math.ceil(capacity * (DECODE_QUEUE_SHARE if follows_prefill else QUEUE_SHARE))


def _list_engines(server: Server, group: Group) -> list[tuple[int, dict[str, Any]]]:
    """List the number and the flags of the engines of each server behind the port."""
    servers = list_group_servers(server.group, group) if group.mode == "headless" else (server,)
    heads = (each for each in servers if each.part == 0)
    return [(each.rank_count, parse_flags(merge_rank_args(group, each.node, each.first_rank))) for each in heads]


def _list_prefill_engines(cluster: Cluster, names: Iterable[str]) -> list[dict[str, Any]]:
    groups = {name: cluster.groups[name] for name in names}
    servers = (server for name, group in groups.items() for server in list_group_servers(name, group) if server.port)
    return [flags for server in servers for _, flags in _list_engines(server, groups[server.group])]


def _read_max_sequences(flags: dict[str, Any]) -> int:
    """Return 0 if it is unknown. A file of `--config` is not read, because it may exist only on the rank's node."""
    values = (str(flags.get(name)) for name in ("max-num-seqs", "max-num-active-seqs"))
    return min((int(value) for value in values if value.isdecimal()), default=0)


def _schedules_by_arrival(flags: dict[str, Any]) -> bool:
    """Whether the rank schedules requests in the order of their arrival.

    The file of `--config` may have a policy, unless a flag overrides it.
    """
    default = None if "config" in flags else _ARRIVAL_ORDER
    return bool(flags.get("scheduling-policy", default) == _ARRIVAL_ORDER)
