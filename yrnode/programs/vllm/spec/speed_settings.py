"""The settings with which servers of one model differ on purpose in speed, or in the length of responses."""

from __future__ import annotations

import json

from yrnode.config.arguments import merge_rank_args, parse_flags
from yrnode.config.cluster import Cluster
from yrnode.config.group import Group
from yrnode.config.layout import Server, get_devices_per_rank, list_group_servers
from yrnode.model.derived import derive_once

_FLAGS = """
    config dtype quantization kv-cache-dtype hf-overrides revision speculative-config additional-config
    enforce-eager compilation-config optimization-level performance-mode async-scheduling enable-expert-parallel
    max-num-seqs max-num-batched-tokens max-model-len long-prefill-token-threshold scheduling-policy
    enable-chunked-prefill enable-prefix-caching gpu-memory-utilization kv-cache-memory-bytes
    num-gpu-blocks-override cpu-offload-gb generation-config override-generation-config chat-template
    default-chat-template-kwargs reasoning-parser tool-call-parser stream-interval
""".split()  # noqa: SIM905


@derive_once
def describe_speed_settings(cluster: Cluster) -> dict[str, dict[str, str]]:
    """Return by group and server with a port a text that is equal for servers that should respond alike."""
    return {
        name: {server.name: _describe(server, group) for server in list_group_servers(name, group) if server.port}
        for name, group in cluster.groups.items()
    }


def _describe(server: Server, group: Group) -> str:
    flags = parse_flags(merge_rank_args(group, server.node, server.first_rank))
    values = [(flags.get(name), flags.get(f"no-{name}")) for name in _FLAGS]
    size = get_devices_per_rank(group), sum(group.ranks.values()), server.rank_count
    has_external_cache = group.kv_connector.ascend_store is not None
    return json.dumps([group.model, size, has_external_cache, values], sort_keys=True, default=str)
