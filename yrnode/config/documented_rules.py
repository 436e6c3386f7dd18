"""Find settings that cannot work according to the documents of CANN, Mooncake or the datasystem.

No NPU has confirmed these rules, so they give warnings.
"""

from collections.abc import Iterator

from yrnode.config import hccl, npu_copy
from yrnode.config.arguments import list_env_tables
from yrnode.config.cluster import Cluster
from yrnode.config.peers import find_peer
from yrnode.config.routed_groups import list_pools
from yrnode.config.yaml import KeyProblem


def find_broken_rules(cluster: Cluster) -> Iterator[KeyProblem]:
    """Find them in a cluster that is valid."""
    yield from _check_variables(cluster)
    yield from npu_copy.find_copy_problems(cluster)
    if cluster.datasystem.remote_h2d and not cluster.datasystem.huge_pages:
        yield ("datasystem", "remote_h2d"), "it needs huge pages; set huge_pages: true"
    yield from _check_mooncake_peers(cluster)
    yield from _check_mooncake_sizes(cluster)


def _check_variables(cluster: Cluster) -> Iterator[KeyProblem]:
    for path, env in list_env_tables(cluster):
        for name, value in env.items():
            if name == hccl.BASE_PORT:
                problem = hccl.describe_invalid_port(value)
            else:
                problem = npu_copy.describe_invalid_value(name, value)
            # The value of another variable is known only on the host.
            if problem and "${" not in value:
                yield (*path, name), problem


def _check_mooncake_peers(cluster: Cluster) -> Iterator[KeyProblem]:
    for name, group in cluster.groups.items():
        peer = find_peer(cluster, name) if group.kv_connector.mooncake else None
        if peer is not None and cluster.groups[peer].kv_connector.mooncake is None:
            text = f"groups.{peer}.kv_connector has none, and one group transfers to the other; set it there too"
            yield ("groups", name, "kv_connector", "mooncake"), text


def _check_mooncake_sizes(cluster: Cluster) -> Iterator[KeyProblem]:
    for first, *others in list_pools(cluster):
        for name in others:
            group = cluster.groups[name]
            if group.kv_connector.mooncake and group.tensor_parallel != cluster.groups[first].tensor_parallel:
                text = f"{name} and {first} differ in tensor_parallel, and Mooncake takes one size for each role"
                yield ("groups", name, "tensor_parallel"), f"{text}; use the same value"
