"""The time for a start, where the cluster file has no `start_timeout`."""

from collections.abc import Mapping

from yrnode.config.arguments import merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.datasystem import Datasystem
from yrnode.config.layout import list_group_servers
from yrnode.config.vllm_arguments import parse_number
from yrnode.model.derived import derive_once
from yrnode.model.limits import END

READY_TIMEOUT_VARIABLE = "VLLM_ENGINE_READY_TIMEOUT_S"
"""How long an API server waits for its engines. In vLLM 0.35, that includes loading the weights only with several API
servers or the Rust frontend."""
WORKER_BYTES_PER_S = 512 * 1024**2
"""A worker may reserve all its memory when it starts. The deployment guides allow 600 s for 400 GB."""


def compute_group_timeout(cluster: Cluster, name: str, env: Mapping[str, str] | None = None) -> float:
    """Return the group's start timeout in seconds.

    `env`: the environment of a rank on this node, which also has the variables of `env_from`.
    """
    group = cluster.groups[name]
    if "start_timeout" in group.model_fields_set:
        return group.start_timeout
    return max(group.start_timeout, _find_longest_ready_timeout(cluster, name), _read_ready_timeout(env or {}))


def compute_worker_timeout(settings: Datasystem) -> float:
    if "start_timeout" in settings.model_fields_set:
        return settings.start_timeout
    return max(settings.start_timeout, settings.shared_memory // WORKER_BYTES_PER_S)


@derive_once
def _find_longest_ready_timeout(cluster: Cluster, name: str) -> float:
    """Return the longest ready timeout of the group's ranks. All ranks of a group wait for the slowest one."""
    group = cluster.groups[name]
    tables = (
        merge_rank_env(cluster, group, server.node, server.first_rank) for server in list_group_servers(name, group)
    )
    return max(map(_read_ready_timeout, tables), default=0.0)


def _read_ready_timeout(env: Mapping[str, str]) -> float:
    seconds = parse_number(env.get(READY_TIMEOUT_VARIABLE), 0.0)
    return min(seconds, END) if seconds > 0 else 0.0
