"""The API keys that the clients of a group need. The calls block: they read vLLM's config files."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.peers import list_peers
from yrnode.programs.vllm.spec.api_key import list_rank_keys


def list_client_keys(cluster: Cluster, name: str, engine_env: Mapping[str, str]) -> tuple[str, ...]:
    """List the API keys that clients may use for the group.

    A decode group without a key has those of its prefill group, to which the router sends one by itself.
    """
    is_decode = cluster.router is not None and name in cluster.router.decode_groups
    names = (name, *list_peers(cluster, name)) if is_decode else (name,)
    # A first key in a config file counts for the clients only with its rollout.
    groups = (cluster.groups[each] for each in names if cluster.groups[each].keys.digest != "")
    keys = (list_rank_keys(cluster, group, engine_env) for group in groups)
    return next(filter(None, keys), ())
