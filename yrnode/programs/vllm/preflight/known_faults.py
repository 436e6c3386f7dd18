"""Refuse the ranks whose release of vllm-ascend gives wrong responses or crashes with them, although nothing fails.

A row's range comes from the source of each release, and the tests in tests/ascend/ confirm it for those with a lab.
docs/reference/checks.md shows the table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from yrnode.config.cluster import Cluster
from yrnode.config.kv_connectors import KV_TRANSFER_KEY
from yrnode.config.tested_combinations import is_in_range, parse_series
from yrnode.config.vllm_arguments import parse_number
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.vllm.preflight import model_description
from yrnode.programs.vllm.preflight.model_description import ModelDescription, ModelReader, read_model
from yrnode.programs.vllm.preflight.rank_setup import ASCEND, RankSetup, read_rank_setup, read_release
from yrnode.programs.vllm.spec.decode_ranks import list_decode_groups

NAME = "known faults"
_SYNCHRONOUS_DRAFTS = ("ngram", "suffix", "medusa", "mlp_speculator", "draft_model")
"""The methods of speculative decoding with which vLLM 0.23 leaves asynchronous scheduling off by default."""


@dataclass(frozen=True)
class _Rank:
    setup: RankSetup
    model: ModelDescription
    is_prefill: bool

    @property
    def is_mistaken_for_prefill(self) -> bool:
        """Whether it generates whole responses, although vllm-ascend takes each rank with `kv_both` for prefill."""
        flags = self.setup.flags
        is_stage = self.is_prefill or any(connector.only_transfers for connector in self.setup.connectors)
        generates = not is_stage and not model_description.is_pooling(self.model, flags)
        return generates and flags[KV_TRANSFER_KEY].get("kv_role") == "kv_both"


@dataclass(frozen=True)
class KnownFault:
    """A combination that is wrong or crashes.

    `first`, `last`: the releases with the fault, without their patch level. `cure`: names one that works.
    """

    subject: str
    first: str
    last: str
    effect: str
    cure: str
    applies: Callable[[_Rank], bool]

    @property
    def releases(self) -> str:
        return self.first if self.first == self.last else f"{self.first} to {self.last}"

    def is_in_release(self, release: str) -> bool:
        return is_in_range(release, self.first, self.last)


def _has_asynchronous_pipeline(rank: _Rank) -> bool:
    flags = rank.setup.flags
    has_pipeline = parse_number(flags.get("pipeline-parallel-size"), 1) > 1
    return has_pipeline and rank.is_mistaken_for_prefill and _schedules_asynchronously(flags)


def _schedules_asynchronously(flags: Mapping[str, Any]) -> bool:
    if flags.get("no-async-scheduling"):
        return False
    if flags.get("async-scheduling"):
        return True
    draft = flags.get("speculative-config")
    has_synchronous_draft = isinstance(draft, dict) and draft.get("method") in _SYNCHRONOUS_DRAFTS
    return not has_synchronous_draft and flags.get("distributed-executor-backend") != "ray"


def _has_c8_cache(rank: _Rank) -> bool:
    return rank.model.has_c8_cache and rank.is_mistaken_for_prefill


def _has_layerwise_datasystem(rank: _Rank) -> bool:
    return any(store.uses_datasystem and store.extra.get("use_layerwise") for store in rank.setup.connectors)


def _has_layerwise_recurrent_state(rank: _Rank) -> bool:
    stores = (connector for connector in rank.setup.connectors if connector.is_guarded)
    is_layerwise = any(store.backend == "mooncake" and store.extra.get("use_layerwise") for store in stores)
    return is_layerwise and model_description.has_recurrent_state(rank.model)


def _fetches_sliding_window(rank: _Rank) -> bool:
    receivers = (connector.name for connector in rank.setup.connectors if connector.role == "kv_consumer")
    return "MooncakeConnectorV1" in receivers and model_description.has_sliding_cache(rank.model, rank.setup.flags)


ASYNCHRONOUS_PIPELINE = KnownFault(
    "a cache connector (kv_both) with pipeline parallelism and asynchronous scheduling",
    "0.23",
    "0.23",
    "the earlier stages never get the sampled tokens, so responses are wrong",
    "set no-async-scheduling: true in place of async-scheduling, or remove the connector",
    _has_asynchronous_pipeline,
)
C8_CACHE = KnownFault(
    "a cache connector (kv_both) with weights that have a C8 KV cache",
    "0.19",
    "0.36",
    "a step that only decodes computes no attention, so responses are wrong",
    "remove the connector, or use weights without C8",
    _has_c8_cache,
)
LAYERWISE_DATASYSTEM = KnownFault(
    "the datasystem with use_layerwise",
    "0.33",
    "0.36",
    "the store rejects that after the weights have been loaded",
    "remove use_layerwise",
    _has_layerwise_datasystem,
)
LAYERWISE_RECURRENT_STATE = KnownFault(
    "the mooncake store with use_layerwise and a model with Mamba or linear attention",
    "0.30",
    "0.35",
    "the store saves an empty block as the model's state, so a later hit gives a wrong response",
    "remove use_layerwise",
    _has_layerwise_recurrent_state,
)
# Earlier releases map the window correctly unless decode has a hit, which `hybrid_hits.py` prevents.
SLIDING_WINDOW = KnownFault(
    "MooncakeConnectorV1 in decode with a model that has a sliding window",
    "0.33",
    "0.34",
    "a prompt that is longer than the window ends the engine",
    "use MooncakeHybridConnector in prefill and decode, or vllm-ascend 0.35",
    _fetches_sliding_window,
)
KNOWN_FAULTS = (LAYERWISE_DATASYSTEM, LAYERWISE_RECURRENT_STATE, SLIDING_WINDOW, ASYNCHRONOUS_PIPELINE, C8_CACHE)


def check_known_faults(context: PreflightContext) -> list[Finding]:
    return list(dict.fromkeys(_list_findings(context)))


def _list_findings(context: PreflightContext) -> Iterator[Finding]:
    read = cache(read_model)
    releases: dict[str, str] = {}
    for rank in context.select_specs("rank"):
        setup = read_rank_setup(rank)
        for fault in list_possible_faults(context.host.cluster, setup, read):
            # The daemon repeats this check, so the rank's Python starts only if the release decides.
            if setup.group not in releases:
                releases[setup.group] = read_release(rank)
            release = releases[setup.group]
            subject = f"group {setup.group} has {fault.subject}"
            if fault.is_in_release(release):
                message = f"{subject}: on {ASCEND} {release}, {fault.effect}"
                yield context.refuse(setup.group, NAME, message, fault.cure)
            elif not parse_series(release):
                message = f"{subject}: on {ASCEND} {fault.releases}, {fault.effect}"
                yield Finding.warning(NAME, f"{message}; its release is not known", advice=fault.cure)


def list_possible_faults(cluster: Cluster, setup: RankSetup, read: ModelReader) -> list[KnownFault]:
    """List the faults that the rank has with some release."""
    if not setup.connectors:
        return []
    model = model_description.describe_served_model(cluster.groups[setup.group].model, setup.flags, read)
    rank = _Rank(setup, model, is_prefill=bool(list_decode_groups(cluster, setup.group)))
    return [fault for fault in KNOWN_FAULTS if fault.applies(rank)]
