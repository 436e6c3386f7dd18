"""Give the groups of a parsed cluster file the hash seeds that its revision stores."""

from collections.abc import Mapping

from yrnode.config.cluster import Cluster


def assign_hash_seeds(cluster: Cluster, seeds: Mapping[str, int]) -> Cluster:
    """Give each group its hash seed. A group that `seeds` does not name gets 0."""
    changed = {
        name: group.with_hash_seed(seeds.get(name, 0))
        for name, group in cluster.groups.items()
        if group.hash_seed != seeds.get(name, 0)
    }
    return cluster.model_copy(update={"groups": cluster.groups | changed}) if changed else cluster
