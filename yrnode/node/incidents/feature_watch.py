"""Read the log and the counters of each ready rank, until all its features have been seen to work."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field, replace

from yrnode.explain.incidents import unproven_features as rule
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.model.check_params import PromptParams
from yrnode.model.check_result import CheckStatus
from yrnode.model.feature import Feature, FeatureError, FeatureEvidence
from yrnode.model.lifecycle import ComponentState
from yrnode.model.limits import truncate_text
from yrnode.model.snapshot import ComponentView, Snapshot
from yrnode.node.state import NodeState
from yrnode.process.instance_output import OutputReader
from yrnode.programs.vllm.logs.feature_errors import find_feature_errors
from yrnode.programs.vllm.spec.cache_use import list_features
from yrnode.threads import Lane

RECONNECT_S = 30.0
"""A rank may log errors for so long after the fault of a dependency."""


@dataclass
class _WatchedRank:
    output: OutputReader
    features: dict[Feature, FeatureEvidence]
    since: float
    dependencies: set[tuple[str, str, int]] = field(default_factory=set)
    excused_until: float = -math.inf

    def list_unproven(self) -> list[FeatureEvidence]:
        return [evidence for evidence in self.features.values() if not evidence.works]

    def read_errors(self) -> dict[Feature, FeatureError]:
        return find_feature_errors(self.output.read_new_lines())

    def compare_dependencies(self, rank: ComponentView, snapshot: Snapshot) -> None:
        ready = rule.list_ready_dependencies(rank, snapshot)
        if self.dependencies - ready or rule.has_cache_fault(snapshot):
            self.excused_until = snapshot.now + RECONNECT_S
        self.dependencies = ready


class FeatureWatch:
    """Create it after the adoption: the log of an adopted rank may have errors of faults that are over."""

    def __init__(self, state: NodeState, history: CacheHistory) -> None:
        self._state = state
        self._history = history
        self._adopted = {view.instance for view in state.components.values()}
        self._watched: dict[str, _WatchedRank] = {}
        """By instance."""
        self._lane = Lane()

    async def read_ranks(self) -> None:
        ranks = [view for view in self._state.components.values() if view.spec.kind == "rank" and view.instance]
        self._watched = {rank.instance: self._watched.get(rank.instance) or _begin_watch(rank) for rank in ranks}
        for rank in ranks:
            self._publish_evidence(rank)
        due = [r for r in ranks if r.state is ComponentState.READY and self._watched[r.instance].list_unproven()]
        if not due:
            return
        errors = await self._lane.run(lambda: [self._watched[rank.instance].read_errors() for rank in due])
        snapshot = self._state.create_snapshot(time.monotonic())
        for rank, found in zip(due, errors, strict=True):
            self._update_evidence(rank, found, snapshot)

    def _update_evidence(self, rank: ComponentView, errors: dict[Feature, FeatureError], snapshot: Snapshot) -> None:
        now = snapshot.now
        watched = self._watched[rank.instance]
        watched.compare_dependencies(rank, snapshot)
        is_early = rank.instance not in self._adopted and now - (rank.ready_at or 0.0) < rule.FIRST_TESTS_S
        for previous in watched.list_unproven():
            evidence = previous
            if error := errors.get(evidence.feature):
                redacted = replace(error, text=truncate_text(self._state.redact(error.text)))
                evidence = rule.add_error(evidence, redacted, now, is_early=is_early)
            evidence = rule.forget_errors(evidence, now, is_excused=now < watched.excused_until)
            watched.features[evidence.feature] = rule.add_hits(
                evidence, self._count_hits(rank, evidence.feature), now
            )
        self._publish_evidence(rank)

    def _publish_evidence(self, rank: ComponentView) -> None:
        self._state.record_features(rank.name, rank.instance, dict(self._watched[rank.instance].features))

    def _count_hits(self, rank: ComponentView, feature: Feature) -> float:
        """vLLM has one counter for the tokens that any connector has supplied, to tests and to clients."""
        samples = self._history.ranks.get(rank.name)
        latest = samples.latest if samples else None
        # An earlier sample may be of the previous instance.
        hits = latest.counts.external_hits if latest and latest.at >= self._watched[rank.instance].since else 0.0
        if rank.spec.get_params("canary", PromptParams)["is_decode"]:
            # Its canary needs a transfer, which also shows without metrics.
            is_answered = rank.get_result("canary").shown_status is CheckStatus.OK
            return max(hits, is_answered) if feature is Feature.TRANSFER else 0.0
        return hits if feature is Feature.CACHE else 0.0


def _begin_watch(rank: ComponentView) -> _WatchedRank:
    features = {feature: FeatureEvidence(feature) for feature in list_features(rank.spec.argv)}
    return _WatchedRank(OutputReader(rank.spec.log_file, rank.instance), features, time.monotonic())
