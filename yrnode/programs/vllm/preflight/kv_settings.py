"""Check the settings with which ranks store and exchange KV blocks: the store's client, seeds, keys and copying."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from yrnode.config import npu_copy
from yrnode.config.arguments import merge_rank_env
from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_distinct_servers
from yrnode.model.blocks import HASH_SEED_VARIABLE
from yrnode.model.spec import ComponentSpec
from yrnode.policy.group.coupling import resolve_coupled_groups
from yrnode.programs.base.preflight.finding import Finding, PreflightContext, Severity
from yrnode.programs.vllm.spec.cache_use import uses_datasystem
from yrnode.programs.vllm.spec.datasystem_client import ADDRESS_VARIABLE, FILE_VARIABLE
from yrnode.programs.vllm.spec.decode_ranks import list_group_connectors
from yrnode.programs.vllm.spec.hash_seeds import overrides_hash_seed

SEED = "hash seed"
CLIENT = "client of the store"
COPYING = "copying"


def check_cache_clients(context: PreflightContext) -> list[Finding]:
    """Warn of ranks that may not find their worker. It depends on the release which variable they read."""
    ranks = (spec for spec in context.select_specs("rank") if uses_datasystem(spec.argv))
    return list(dict.fromkeys(finding for rank in ranks for finding in _check_cache_client(rank)))


def _check_cache_client(rank: ComponentSpec) -> Iterator[Finding]:
    file = rank.env.get(FILE_VARIABLE)
    if not file and not rank.env.get(ADDRESS_VARIABLE):
        message = f"group {rank.group}: its store has neither {FILE_VARIABLE} nor {ADDRESS_VARIABLE}"
        yield Finding.warning(CLIENT, message, advice="set one in env, or let yrnode run the datasystem")
    elif file and Path(file) not in rank.files and not os.path.isfile(rank.working_dir / file):
        message = f"group {rank.group}: {FILE_VARIABLE} names {file}, which was not found"
        advice = "create it; or remove the variable, and put its settings in kv_connector.ascend_store.client"
        yield Finding.warning(CLIENT, message, advice=advice)


def check_hash_seed(context: PreflightContext) -> list[Finding]:
    """Check the hash seeds. Ranks with different seeds do not find each other's blocks in the external cache."""
    cluster = context.host.cluster
    seeded = {name for name, group in cluster.groups.items() if group.hash_seed}
    programs = {spec.argv[: spec.program_length] for spec in context.select_specs("rank") if spec.group in seeded}
    if any(map(overrides_hash_seed, programs)):
        problem = f"bin.vllm names {HASH_SEED_VARIABLE}, so the ranks may find the cached blocks of other weights"
        advice = "remove it from that script, or also set it in env"
        return [Finding.blocker(SEED, problem, "the seed that yrnode has chosen", advice)]
    sets = list_sharing_groups(cluster)
    found = evaluate_hash_seeds(list_hash_seeds(cluster, groups) for groups in sets)
    with_key = ([name for name in groups if cluster.groups[name].kv_connector.ascend_store] for groups in sets)
    of_key = evaluate_hash_seeds(list_hash_seeds(cluster, groups) for groups in with_key)
    if any(finding.severity is Severity.BLOCKER for finding in of_key):
        return found
    # Files with a connector in `args` and any seed already serve, and an upgrade must not stop them.
    return [replace(f, severity=Severity.WARNING) if f.severity is Severity.BLOCKER else f for f in found]


def list_sharing_groups(cluster: Cluster) -> list[list[str]]:
    """List the sets of groups that share blocks in the external cache: those of one model, and prefill and decode of
    a pair.
    """
    models = {
        name: group.model.rstrip("/")
        for name, group in cluster.groups.items()
        if any(connector.may_share_blocks for connector in list_group_connectors(group))
    }
    peer_models: dict[str, list[str]] = {model: [] for model in models.values()}
    for name, model in models.items():
        if (peer := cluster.groups[name].peer) in models:
            peer_models[model].append(models[peer])
    joined = resolve_coupled_groups(peer_models)
    sets: dict[tuple[str, int], list[str]] = {}
    for name, model in models.items():
        # `apply` gives groups of one model different seeds if their blocks differ.
        key = min((model, *joined[model])), cluster.groups[name].hash_seed
        sets.setdefault(key, []).append(name)
    return list(sets.values())


def list_hash_seeds(cluster: Cluster, groups: Iterable[str]) -> dict[str, str]:
    """Return the seed by group and node. Empty: unset, so that each process has another one."""
    seeds = {}
    for name in groups:
        group = cluster.groups[name]
        for server in list_distinct_servers(group):
            rank = server.first_rank
            env = {HASH_SEED_VARIABLE: str(group.hash_seed), **merge_rank_env(cluster, group, server.node, rank)}
            place = f"rank {rank} of {name}" if str(rank) in group.per_rank else f"{name} on {server.node}"
            seeds[place] = "" if HASH_SEED_VARIABLE in group.unset else env[HASH_SEED_VARIABLE]
    # Other variables are only known on their host.
    return {place: seed for place, seed in seeds.items() if "${" not in seed}


def evaluate_hash_seeds(sets: Iterable[Mapping[str, str]]) -> list[Finding]:
    """Report seeds that are random or differ. `sets`: for each set of groups that share blocks, their seeds."""
    sets = [seeds for seeds in sets if seeds]
    if not sets:
        return [Finding.not_applicable(SEED, "no group uses the external cache")]
    problems = []
    for seeds in sets:
        if random := [place for place, seed in seeds.items() if seed in ("", "random")]:
            problems.append(f"{HASH_SEED_VARIABLE} is not fixed for {', '.join(random)}")
        elif len(set(seeds.values())) > 1:
            values = ", ".join(f"{seed} for {place}" for place, seed in seeds.items())
            problems.append(f"{HASH_SEED_VARIABLE} is {values}")
    needed = "one number for all ranks that share blocks"
    advice = f"remove {HASH_SEED_VARIABLE} from env and unset: yrnode sets it"
    values = " and ".join(dict.fromkeys(seed for seeds in sets for seed in seeds.values()))
    return [Finding.blocker(SEED, problem, needed, advice) for problem in problems] or [
        Finding.ok(SEED, f"{HASH_SEED_VARIABLE} is {values} for all ranks that share blocks")
    ]


def check_npu_copy(context: PreflightContext) -> list[Finding]:
    """Warn of variables for copies between host and NPU that have no effect in the datasystem's client."""
    envs = {spec.name: spec.env for spec in context.select_specs("rank")}
    if not envs:
        return [Finding.not_applicable(COPYING, "no rank on this node")]
    ranks_by_note: dict[npu_copy.CopyNote, list[str]] = {}
    for rank, env in envs.items():
        for note in npu_copy.describe_unused_settings(env, context.host.cluster.datasystem.huge_pages):
            ranks_by_note.setdefault(note, []).append(rank)
    return [
        Finding.warning(COPYING, f"{variable} of {', '.join(ranks)}: {problem}", "", advice)
        for (variable, problem, advice), ranks in ranks_by_note.items()
    ] or [Finding.ok(COPYING, "every variable has an effect")]
