"""Choose the `PYTHONHASHSEED` of each group for a new revision.

vLLM chains all block hashes from that seed, so ranks with a new one find none of the old blocks. These rules only
avoid outages: `policy/components/cached_blocks.py` still decides whether the result needs an empty cache.

Other block settings, or another path with the same last part, get a new seed. A new last part usually keeps the seed,
so a rollback finds the old blocks. A path that was used before gets a new one if its files have changed, or if no
node can examine them (`node/operator/hash_seeds.py`). A restart, a move to a spare and a recovery of etcd keep the
seed, and an automatic rollback uses that of the previous revision.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from yrnode.config.arguments import merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_distinct_servers
from yrnode.config.peers import list_peers
from yrnode.config.programs import read_wrapper
from yrnode.config.stored_values import assign_hash_seeds
from yrnode.model.blocks import HASH_SEED_VARIABLE, MAX_HASH_SEED, BlockKind
from yrnode.model.derived import derive_once
from yrnode.model.grouping import group_pairs
from yrnode.model.layout import hash_block_format
from yrnode.policy.group.coupling import resolve_coupled_groups
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.vllm.spec.block_format import compute_block_format, get_key_name
from yrnode.programs.vllm.spec.decode_ranks import list_group_connectors


@dataclass(frozen=True)
class SeedSource:
    """A revision, and those of its groups whose seeds the new revision may inherit."""

    cluster: Cluster
    groups: Collection[str]


def has_overriding_program(cluster: Cluster, env: Mapping[str, str]) -> bool:
    """Whether `bin.vllm` names the variable, which affects all groups. `env`: for its search. Blocks."""
    return overrides_hash_seed(find_program(cluster.bin.vllm, env))


def overrides_hash_seed(program: Sequence[str]) -> bool:
    """Whether the words of `bin.vllm`, or a script among them, name the variable. Blocks."""
    return any(HASH_SEED_VARIABLE in text for word in program for text in (word, read_wrapper(word)))


def choose_hash_seeds(
    new: Cluster, revision: str, current: Cluster, running: Sequence[SeedSource] = (), renewed: Collection[str] = ()
) -> dict[str, int]:
    """Return the seeds other than 0, by group. The groups of `renewed` get a new one in any case.

    A new seed follows from the ID `revision`, so a preview and each node's `apply --local` get the same one.
    """
    sources = [SeedSource(current, current.groups), *running]
    seeds: dict[str, int] = {}
    for names in _list_sharing_sets(new):
        if names[0] in list_fixed_seed_groups(new):
            seeds |= _keep_unchanged_seeds(new, names, current)
            continue
        inherited = (_find_seed_of_same_blocks(new, names, source) for source in sources)
        seed = next((seed for seed in inherited if seed is not None), None)
        if seed is None and _has_new_key_names(new, names, current):
            seed = next((current.groups[name].hash_seed for name in names if name in current.groups), 0)
        if seed is None or any(name in renewed for name in names):
            seed = _create_seed(revision, names[0])
        seeds |= dict.fromkeys(names, seed)
    return {name: seed for name, seed in seeds.items() if seed}


@derive_once
def list_fixed_seed_groups(cluster: Cluster) -> frozenset[str]:
    """Return the groups that get no new seed, because the file sets that of a group in their sharing set."""
    named = {name for name in cluster.groups if _sets_seed(cluster, name)}
    sets = _list_sharing_sets(cluster) if named else []
    return frozenset(name for names in sets if named.intersection(names) for name in names)


def _sets_seed(cluster: Cluster, name: str) -> bool:
    group = cluster.groups[name]
    tables = (merge_rank_env(cluster, group, each.node, each.first_rank) for each in list_distinct_servers(group))
    return any(HASH_SEED_VARIABLE in place for place in (group.unset, *tables))


def _keep_unchanged_seeds(new: Cluster, names: Sequence[str], current: Cluster) -> dict[str, int]:
    """Return the current seeds of the groups that, like their peers, keep their blocks and set no seed."""
    kinds = _collect_kinds(new)
    known = _collect_kinds(current)
    unchanged = {
        name
        for name in names
        if name in current.groups and kinds.get(name) == known.get(name) and not _sets_seed(new, name)
    }
    seeds = {name: current.groups[name].hash_seed for name in unchanged}
    peers = resolve_coupled_groups(_link_peers(new))
    return {name: seed for name, seed in seeds.items() if all(seeds.get(peer) == seed for peer in peers[name])}


def _create_seed(revision: str, group: str) -> int:
    digest = hashlib.sha256(f"{revision} {group}".encode()).hexdigest()
    return int(digest, 16) % MAX_HASH_SEED + 1


@derive_once
def _collect_kinds(cluster: Cluster) -> dict[str, BlockKind]:
    """Return for each group that uses the external cache the kind of its blocks, as if its seed were 0."""
    unseeded = assign_hash_seeds(cluster, {})
    return {
        name: BlockKind(get_key_name(group, blocks), hash_block_format(blocks))
        for name, group in unseeded.groups.items()
        if (blocks := compute_block_format(unseeded, group))
    }


def _list_sharing_sets(cluster: Cluster) -> list[tuple[str, ...]]:
    """Return the sets of groups that need one seed: those with equal blocks, and their prefill and decode peers."""
    kinds = _collect_kinds(cluster)
    by_kind = group_pairs((kind, name) for name, kind in kinds.items())
    links = _link_peers(cluster)
    for name, kind in kinds.items():
        links[name].append(by_kind[kind][0])
    linked = resolve_coupled_groups(links)
    return list(dict.fromkeys(tuple(sorted((name, *linked[name]))) for name in kinds))


def _link_peers(cluster: Cluster) -> dict[str, list[str]]:
    by_model = group_pairs((group.model, name) for name, group in cluster.groups.items())
    links = {}
    for name, group in cluster.groups.items():
        links[name] = list(list_peers(cluster, name))
        # Behind a router of the user's own, only the role shows that a group has peers.
        if not links[name] and any(connector.role == "kv_consumer" for connector in list_group_connectors(group)):
            links[name] += by_model[group.model]
    return links


def _find_seed_of_same_blocks(new: Cluster, names: Sequence[str], source: SeedSource) -> int | None:
    """Return the seed with which the source writes the blocks of these groups. An added peer may have others."""
    kinds = _collect_kinds(new)
    known = _collect_kinds(source.cluster)
    users = [name for name in names if name in kinds]
    if not {kinds[name] for name in users if name in known} <= set(known.values()):
        return None
    wanted = {kinds[name] for name in users}
    writers = (name for name in (*users, *source.groups) if name in source.groups and known.get(name) in wanted)
    return next((source.cluster.groups[name].hash_seed for name in writers), None)


def _has_new_key_names(new: Cluster, names: Sequence[str], current: Cluster) -> bool:
    """Whether the model's name keeps their blocks apart. With the same seed, a rollback finds the old ones."""
    kinds = _collect_kinds(new)
    known = _collect_kinds(current)
    users = [name for name in names if name in kinds]
    begins_to_use_cache = any(name in current.groups and name not in known for name in users)
    shares_keys = any(kinds[name].may_share_keys(other) for name in users for other in known.values())
    return not begins_to_use_cache and not shares_keys
