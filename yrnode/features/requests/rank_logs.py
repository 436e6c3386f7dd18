"""Build the commands that show what the ranks of a request have logged while they had it."""

from __future__ import annotations

import time

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import ROUTER
from yrnode.model.request_summary import LoggedAttempt, LoggedRequest
from yrnode.relay.protocol.request_record import OPEN

MARGIN_S = 10.0
"""The clocks of two nodes may differ, and an engine may log its error only after the request has ended."""


def list_log_commands(request: LoggedRequest, cluster: Cluster) -> list[str]:
    """List one command for each component that may have had the request."""
    places = ((log, attempt) for attempt in request.attempts for log in _list_logs(attempt, request.node, cluster))
    commands = []
    for (name, node), attempts in group_pairs(places).items():
        command = f"yrnode logs {name} --since {_format_time(request.time + attempts[0].began_s - MARGIN_S)}"
        if request.outcome != OPEN or attempts[-1] is not request.attempts[-1]:
            ended_at = request.time + attempts[-1].began_s + attempts[-1].duration_s
            command += f" --until {_format_time(ended_at + MARGIN_S)}"
        commands.append(f"{command} --node {node}" if node and len(cluster.nodes) > 1 else command)
    return commands


def _list_logs(attempt: LoggedAttempt, relay_node: str, cluster: Cluster) -> list[tuple[str, str]]:
    """List the name and the node of each component. A rank that the cluster no longer has gets no node."""
    backends = layout.list_backends(cluster)
    if not attempt.rank:
        # Another router has chosen the rank. Only the marks of a stream name its group.
        return [(each.rank, each.node) for each in backends if each.group == attempt.group] or [(ROUTER, relay_node)]
    nodes = {each.rank: each.node for each in backends}
    return [(rank, nodes.get(rank, "")) for rank in (attempt.prefill, attempt.rank) if rank]


def _format_time(wall: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(wall))
