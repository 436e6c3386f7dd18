"""Read the settings that may decide which requests a rank accepts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase

from yrnode.config.arguments import merge_rank_args, merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.layout import Server, list_group_servers
from yrnode.model.derived import derive_once

_NEUTRAL_FLAGS = (
    # Capacity and speed
    *("max-num-*", "gpu-memory-utilization", "kv-cache-*", "num-gpu-blocks-override", "block-size", "swap-space"),
    *("cpu-offload-*", "enforce-eager", "compilation-config", "additional-config", "async-scheduling"),
    *("*prefix-caching*", "*chunked-prefill", "*-parallel*", "api-server-count", "seed", "load-format"),
    # Addresses, connections and logs
    *("host", "port", "*-port", "ssl-*", "kv-transfer-config", "kv-events-config", "otlp-*", "log-*", "*-log-*"),
    # The relay sends a request only to the groups that have its model and its key.
    *("served-model-name", "lora-modules", "api-key"),
    # The faults and speeds of the fake vLLM
    "fake-*",
)
"""Any other flag counts, so that a flag which yrnode does not know blames no replica."""
_NEUTRAL_VARIABLES = ("VLLM_API_KEY", "*_IP", "*_PORT", "*_LOG*", "*_TIMEOUT*", "*_CACHE_*", "VLLM_ASCEND_*")
_FITTED_LENGTHS = ("auto", "-1")
"""With these values of `max-model-len`, each rank takes what fits into its memory."""


@derive_once
def read_acceptance_settings(cluster: Cluster, group: str) -> dict[str, Mapping[str, object]]:
    """Return them by rank, each by the name that an operator finds in the cluster file."""
    servers = list_group_servers(group, cluster.groups[group]) if group in cluster.groups else ()
    return {server.name: _read_server(cluster, server) for server in servers if server.port}


def _read_server(cluster: Cluster, server: Server) -> dict[str, object]:
    group = cluster.groups[server.group]
    args = merge_rank_args(group, server.node, server.first_rank)
    env = merge_rank_env(cluster, group, server.node, server.first_rank)
    settings: dict[str, object] = {
        "model": group.model.rstrip("/"),
        "bin.vllm": cluster.bin.vllm,
        "env_from": cluster.env_from,
    }
    settings |= {name: value for name, value in args.items() if value and not _matches(name, _NEUTRAL_FLAGS)}
    for name, value in env.items():
        if name.startswith("VLLM_") and not _matches(name, _NEUTRAL_VARIABLES):
            settings[name] = value
    if settings.get("max-model-len") in _FITTED_LENGTHS:
        settings["max-model-len"] = f"what fits {server.name}"
    return settings


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
