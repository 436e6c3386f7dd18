"""Report the longest context of each group, which with `max-model-len: auto` is known only after its start."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from yrnode.config.layout import list_node_groups
from yrnode.deploy.hosts.connected_hosts import ConnectedHosts
from yrnode.deploy.hosts.fleet import run_on_all
from yrnode.deploy.hosts.node import DeployedNode
from yrnode.deploy.on_host.context_lengths import ContextLength, LengthRequest, read_context_lengths
from yrnode.model.errors import CommandFailed
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names


def report_lengths(hosts: ConnectedHosts) -> dict[str, int]:
    """Print the context length of each group, and return it in tokens by group.

    The cluster already serves, so a failure here is only a warning.
    """

    def read(node: DeployedNode) -> list[ContextLength]:
        request = LengthRequest(hosts.file.text, node.name, bool(node.machine.container))
        try:
            return node.machine.call(read_context_lengths, request)
        except CommandFailed as e:
            hosts.report(f"warning: {node.name}: max-model-len was not read: {e}")
            return []

    by_node = run_on_all([node for node in hosts.nodes if list_node_groups(hosts.cluster, node.name)], read)
    by_group = group_pairs((length.group, length) for lengths in by_node.values() for length in lengths)
    shortest = [min(lengths, key=lambda length: length.fitting) for lengths in by_group.values()]
    for line in format_lengths(shortest):
        hosts.report(line)
    return {length.group: length.fitting for length in shortest}


def format_lengths(lengths: Sequence[ContextLength]) -> Iterator[str]:
    """Yield one line for each distinct context length, with its groups. `lengths` has one entry for each group."""
    for tokens, equal in group_pairs((length.fitting, length) for length in lengths).items():
        line = f"max-model-len: {tokens} tokens in {shorten_names([length.group for length in equal])}"
        if any(length.accepted > tokens for length in equal):
            line += "; this vLLM accepts longer requests that it cannot serve, so replace auto with this number"
        yield line
