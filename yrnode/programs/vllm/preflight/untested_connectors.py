"""Give one warning for all ranks that move KV blocks in a way that `config/tested_combinations.py` does not list."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache

from yrnode.config.cluster import Cluster
from yrnode.config.connector_kinds import CPU_STORE, KINDS, Connector, ConnectorKind
from yrnode.config.kv_connectors import FAILURE_POLICY, KV_TRANSFER_KEY
from yrnode.config.tested_combinations import (
    STORE_CONNECTOR,
    Combination,
    Gap,
    Trait,
    find_gap,
    has_lab,
    parse_series,
)
from yrnode.config.vllm_arguments import parse_number
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.preflight import model_description
from yrnode.programs.vllm.preflight.model_description import ModelReader, read_model
from yrnode.programs.vllm.preflight.rank_setup import ASCEND, RankSetup, read_rank_setup, read_release

NAME = "connectors"
STORE_NAME = "failed cache loads"
_SEE_TABLE = "docs/reference/ranks.md lists the tested combinations"
_CURES = {
    Trait.ASYNC: "remove load_async",
    Trait.ASYNC_IN_STAGE: "remove load_async",
    Trait.LAYERWISE: "remove use_layerwise",
    Trait.RECOMPUTE: f"set {FAILURE_POLICY}: fail",
}
"""The fixes for the traits that a setting removes. The others belong to the model, or to how it fits the NPUs."""
_UNSAFE_SETTINGS = (Trait.RECOMPUTE, Trait.ASYNC, Trait.ASYNC_IN_STAGE, Trait.LAYERWISE)
"""They have faults in vllm-ascend itself, so they are also named for a connector without a row."""


def check_connectors(context: PreflightContext) -> list[Finding]:
    ranks = [(rank, setup) for rank in context.select_specs("rank") if (setup := read_rank_setup(rank)).connectors]
    one_of_each_group = {rank.group: rank for rank, _ in ranks}
    releases = {group: read_release(rank) for group, rank in one_of_each_group.items()}
    setups = [replace(setup, release=releases[rank.group]) for rank, setup in ranks]
    if warning := warn_of_untested(context.host.cluster, setups):
        return [warning]
    if not all(map(parse_series, releases.values())):
        return [Finding.not_applicable(NAME, f"the release of {ASCEND} is not known; {_SEE_TABLE}")]
    models = {context.host.cluster.groups[setup.group].model for setup in setups}
    if not all(read_model(model).config for model in models):
        return [Finding.not_applicable(NAME, f"the kind of model is not known without its config.json; {_SEE_TABLE}")]
    message = "ranks receive KV blocks only in tested ways"
    if between := sorted({release for release in releases.values() if not has_lab(release)}):
        message += f"; those tests have run on releases before and after {ASCEND} {', '.join(between)}, but not on it"
    return [Finding.ok(NAME, message)] if setups else []


def warn_of_untested(cluster: Cluster, setups: Iterable[RankSetup], read: ModelReader = read_model) -> Finding | None:
    """Return None if all are tested. Equal nodes give equal warnings, so it names groups only if they differ."""
    read = cache(read)
    found = [
        (setup.group, find_gap(combination))
        for setup in setups
        for combination in _list_combinations(cluster, setup, read)
    ]
    gaps = [gap for _, gap in found if gap]
    if not gaps:
        return None
    all_groups = {group for group, _ in found}
    subjects = []
    for subject, groups in group_pairs((_describe_gap(gap), group) for group, gap in found if gap).items():
        names = list(dict.fromkeys(groups))
        noun = "group" if len(names) == 1 else "groups"
        subjects.append(subject if set(names) == all_groups else f"{subject} ({noun} {shorten_names(names)})")
    message = f"not tested, so responses may be wrong: {', and '.join(subjects)}"
    advice = "; ".join(dict.fromkeys(cure for gap in gaps for cure in _list_cures(gap)))
    warning = Finding.warning(_name_check(gaps[0]), message, advice=advice)
    return replace(warning, advises_against_cache=any(map(_advises_against_cache, gaps)))


def _list_combinations(cluster: Cluster, setup: RankSetup, read: ModelReader) -> Iterator[Combination]:
    for connector in setup.connectors:
        is_store = connector.kind is ConnectorKind.STORE
        # A rank that only saves blocks computes on none of them. The demo's store runs without vllm-ascend.
        if (is_store and not connector.reads_cache) or connector.name == CPU_STORE:
            continue
        store = connector.backend if connector.name == STORE_CONNECTOR else ""
        traits = _find_rank_traits(cluster, setup, connector, read)
        traits |= _find_store_traits(setup, connector) if is_store else _find_transfer_traits(setup, connector)
        present = frozenset(trait for trait, is_present in traits.items() if is_present)
        yield Combination(connector.name, store, present, setup.release)


def _find_rank_traits(
    cluster: Cluster, setup: RankSetup, connector: Connector, read: ModelReader
) -> dict[Trait, bool]:
    flags = setup.flags
    model = model_description.describe_served_model(cluster.groups[setup.group].model, flags, read)
    return {
        Trait.HYBRID_MODEL: model_description.has_hybrid_cache(model, flags),
        Trait.POOLING_MODEL: model_description.is_pooling(model, flags),
        Trait.C8_CACHE: model.has_c8_cache,
        Trait.PIPELINE: parse_number(flags.get("pipeline-parallel-size"), 1) > 1,
        Trait.LAYERWISE: bool(connector.extra.get("use_layerwise")),
    }


def _find_store_traits(setup: RankSetup, store: Connector) -> dict[Trait, bool]:
    is_async = bool(store.extra.get("load_async")) and not store.extra.get("use_layerwise")
    is_stage = store.role != "kv_both" or any(connector.only_transfers for connector in setup.connectors)
    return {
        Trait.ASYNC: is_async and not is_stage,
        Trait.ASYNC_IN_STAGE: is_async and is_stage,
    }


def _find_transfer_traits(setup: RankSetup, connector: Connector) -> dict[Trait, bool]:
    receives_blocks = not connector.only_transfers or connector.role != "kv_producer"
    # vLLM's scheduler ignores the policy of a nested connector.
    return {Trait.RECOMPUTE: receives_blocks and setup.flags[KV_TRANSFER_KEY].get(FAILURE_POLICY) == "recompute"}


def _is_store(gap: Gap) -> bool:
    return KINDS.get(gap.combination.connector) is ConnectorKind.STORE


def _describe_gap(gap: Gap) -> str:
    combination = gap.combination
    words = [f"the {combination.store} store" if combination.store else combination.connector]
    if gap.traits:
        words.append(" and ".join(trait.value for trait in gap.traits))
    if gap.releases:
        words.append(f"on {ASCEND} {combination.release}")
    return " ".join(words)


def _list_cures(gap: Gap) -> Sequence[str]:
    if gap.combination.connector not in KINDS:
        return [f"yrnode does not know {gap.combination.connector}, so check its spelling"]
    if not all(trait in _CURES for trait in gap.traits):
        return ["run without the external cache" if _is_store(gap) else _SEE_TABLE]
    cures = [_CURES[trait] for trait in gap.traits]
    if gap.releases:
        cures.append(f"the tested releases are {', '.join(gap.releases)}")
    unsafe = (trait for trait in _UNSAFE_SETTINGS if trait in gap.combination.traits)
    return cures or [*(_CURES[trait] for trait in unsafe), _SEE_TABLE]


def _name_check(gap: Gap) -> str:
    return STORE_NAME if _is_store(gap) else NAME


def _advises_against_cache(gap: Gap) -> bool:
    """Whether the advice is to remove the cache.

    The cache stays if a setting cures the gap, or if the release is merely later than a tested one.
    """
    if not _is_store(gap) or gap.is_only_later_release:
        return False
    return bool(gap.releases) or not gap.traits or not all(trait in _CURES for trait in gap.traits)
