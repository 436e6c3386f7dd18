"""Give the groups of a parsed cluster file what its revision stores beside the text."""

from collections.abc import Iterable, Mapping

from yrnode.config.cluster import Cluster
from yrnode.config.group import RevisionKeys
from yrnode.model.revision import Revision


def assign_hash_seeds(cluster: Cluster, seeds: Mapping[str, int]) -> Cluster:
    """Give each group its hash seed. A group that `seeds` does not name gets 0."""
    changed = {
        name: group.with_hash_seed(seeds.get(name, 0))
        for name, group in cluster.groups.items()
        if group.hash_seed != seeds.get(name, 0)
    }
    return cluster.model_copy(update={"groups": cluster.groups | changed}) if changed else cluster


def assign_key_digests(cluster: Cluster, revision: Revision) -> Cluster:
    """Give each group the digest of its API keys, if the revision has one."""
    changed = {
        name: cluster.groups[name].with_keys(RevisionKeys(digest, name in revision.replaced_keys))
        for name, digest in (revision.key_digests or {}).items()
        if name in cluster.groups
    }
    return cluster.model_copy(update={"groups": cluster.groups | changed}) if changed else cluster


def select_replaced_keys(cluster: Cluster, groups: Iterable[str]) -> dict[str, str]:
    """Return the settings by which a rollout sees that these groups have got other API keys."""
    replaced = (name for name in groups if cluster.groups[name].keys.is_replaced)
    return {f"new key of {name}": cluster.groups[name].keys.digest or "none" for name in replaced}
