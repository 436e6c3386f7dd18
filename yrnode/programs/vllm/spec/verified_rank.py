"""A rank of this node with all that `yrnode verify` needs to test it."""

from __future__ import annotations

from dataclasses import replace

from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import ConnectorKind, describe_unknown
from yrnode.model.check_params import PromptParams
from yrnode.model.spec import ComponentSpec
from yrnode.programs.vllm.client.verification import BlockSharing, RankToVerify
from yrnode.programs.vllm.spec.block_format import compute_block_format, stores_in_workers
from yrnode.programs.vllm.spec.cache_breaker import has_own_keys
from yrnode.programs.vllm.spec.decode_ranks import list_group_connectors, list_prefill_backends
from yrnode.programs.vllm.spec.rank_spec import create_model_server, create_rank_to_verify


def describe_rank(cluster: Cluster, spec: ComponentSpec) -> RankToVerify:
    """Describe the rank for its verification.

    A server of a headless group is tested by its first engine: the head's load balancer might choose any node.
    """
    rank = replace(create_rank_to_verify(spec), has_own_keys=has_own_keys(spec))
    if engines := spec.get_params("canary", PromptParams).get("ranks"):
        rank = replace(rank, server=replace(rank.server, rank=engines[0]))
    backends = list_prefill_backends(cluster, rank.group)
    return replace(rank, prefill_servers=tuple(create_model_server(cluster, backend) for backend in backends))


def describe_block_sharing(cluster: Cluster, name: str) -> BlockSharing:
    """Describe with which groups this one shares blocks. `cluster`: of the revision that the group runs."""
    group = cluster.groups[name]
    readers = [connector for connector in list_group_connectors(group) if connector.reads_cache]
    if not any(connector.kind is ConnectorKind.STORE for connector in readers):
        names = " and ".join(dict.fromkeys(connector.name for connector in readers))
        return BlockSharing(name, describe_unknown(readers) or f"{names} may keep the blocks of each rank apart")
    blocks = compute_block_format(cluster, group)
    if any(len(values) > 1 for values in blocks.values()):
        return BlockSharing(name, "the ranks of its group differ in settings that may change their blocks")
    # Another environment may have another vLLM, whose blocks have other keys.
    environment = repr((cluster.bin.vllm, cluster.env_from, cluster.env))
    # Variables select the pool of a store that yrnode does not run.
    pool = "" if stores_in_workers(cluster, blocks) else repr(group.env)
    return BlockSharing((frozenset(blocks.items()), environment, pool) if blocks else name)
