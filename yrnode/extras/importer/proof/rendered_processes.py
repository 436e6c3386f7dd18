"""List the processes that a cluster file would start. No program runs, and no script of `env_from` is sourced."""

from collections.abc import Sequence
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_backends
from yrnode.config.load import parse_cluster_file
from yrnode.extras.importer.model.import_notes import ALL_SCRIPTS
from yrnode.extras.importer.model.partial_values import VARIABLE, list_unknown_variables, mark_unknown
from yrnode.extras.importer.model.started_process import StartedProcess
from yrnode.extras.importer.proof.compared_process import VLLM_ROUTER_LISTS
from yrnode.model.layout import ROUTER
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.programs.base.spec.environment import filter_environment
from yrnode.programs.base.spec.host import Host
from yrnode.programs.specs import build_specs

FILE_NAME = "cluster.yaml"


def list_rendered_processes(text: str, started: Sequence[StartedProcess]) -> list[StartedProcess]:
    """`text` of each process is the name of its component. Raises UsageError for an invalid file.

    `started`: the processes of the scripts. A variable that they read or remove, but do not set, is in yrnode's own
    environment with its mark as the value, so that both sides have the same unknown parts.
    """
    cluster = parse_cluster_file(text.encode(), FILE_NAME, Path.cwd()).cluster
    removed = {name for process in started for name in process.unset}
    outside = {name: mark_unknown(VARIABLE, name) for name in {"PATH", *removed, *_list_read_variables(started)}}
    # A sourced script may set any variable.
    from_sourced = _list_read_variables([process for process in started if process.sourced])
    engine_env = filter_environment(outside, engine=True) | {name: outside[name] for name in from_sourced}
    sourced = tuple(map(str, cluster.env_from))
    return [
        StartedProcess(
            ALL_SCRIPTS,
            (*spec.argv, *_list_registered_servers(cluster, spec)),
            spec.env,
            address=node.address,
            text=spec.rollout_target,
            sourced=() if spec.tier in (Tier.ETCD, Tier.CACHE) else sourced,
        )
        for name, node in cluster.nodes.items()
        for spec in build_specs(Host(cluster, name, outside, engine_env, node.nic))
    ]


def _list_registered_servers(cluster: Cluster, spec: ComponentSpec) -> list[str]:
    """Return as flags the servers that vllm-router gets through its API."""
    if spec.name != ROUTER or cluster.router is None or cluster.router.kind != "vllm-router":
        return []
    return [word for backend in list_backends(cluster) for word in (VLLM_ROUTER_LISTS[backend.role], backend.url)]


def _list_read_variables(processes: Sequence[StartedProcess]) -> set[str]:
    values = {value for process in processes for value in (*process.argv, *process.env.values())}
    return {name for value in values for name in list_unknown_variables(value)}
