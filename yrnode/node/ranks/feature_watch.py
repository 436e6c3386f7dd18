"""Read the log, the counters and the circuit breaker of each running rank, to see whether its features work."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field, replace

from yrnode.explain.incidents import failing_features as rule
from yrnode.explain.incidents.breaker_evidence import add_report
from yrnode.explain.incidents.cache_stalls import add_stall
from yrnode.explain.status.cache_stats import CacheHistory
from yrnode.injected.cache_plugin.settings import PLUGIN
from yrnode.model.cache_breaker import BreakerReport
from yrnode.model.check_params import PromptParams
from yrnode.model.check_result import CheckStatus
from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature, FeatureError, FeatureEvidence
from yrnode.model.lifecycle import PAST_STARTUP
from yrnode.model.limits import truncate_text
from yrnode.model.protection import MissingProtections
from yrnode.model.snapshot import Snapshot
from yrnode.model.spec import ComponentSpec
from yrnode.node.ranks.rank_protections import RankProtections
from yrnode.node.state import NodeState
from yrnode.process.instance_output import OutputReader
from yrnode.programs.vllm.logs.feature_errors import find_feature_errors
from yrnode.programs.vllm.spec.cache_breaker import read_breaker_report
from yrnode.programs.vllm.spec.cache_use import list_features, uses_datasystem
from yrnode.util.threads import Lane

RECONNECT_S = 30.0
"""A rank may log errors for so long after the fault of a dependency."""


@dataclass(frozen=True)
class _FeatureSample:
    errors: dict[Feature, FeatureError]
    breaker: BreakerReport | None
    missing_protections: MissingProtections | None


@dataclass
class _WatchedRank:
    output: OutputReader
    features: dict[Feature, FeatureEvidence]
    since: float
    is_adopted: bool
    protections: RankProtections | None = None
    dependencies: set[tuple[str, str, int]] = field(default_factory=set)
    excused_until: float = -math.inf

    def read_files(self, spec: ComponentSpec) -> _FeatureSample:
        report = read_breaker_report(spec) if spec.expects_breaker else None
        # With another store, a missing plug-in is only a missing protection, because no worker can stall the rank.
        if report is None and spec.expects_breaker and uses_datasystem(spec.argv):
            report = BreakerReport(defect=self._explain_missing_breaker(spec))
        missing = self.protections.list_missing() if self.protections else ()
        errors = find_feature_errors(self.output.read_new_lines())
        return _FeatureSample(errors, report, MissingProtections(missing, self.is_adopted) if missing else None)

    def _explain_missing_breaker(self, spec: ComponentSpec) -> str:
        if self.is_adopted:
            return f"it was started without a circuit breaker; run: yrnode restart {spec.group}"
        return f"the plug-in {PLUGIN} has not added a circuit breaker; for the cause: yrnode logs {spec.name}"

    def compare_dependencies(self, rank: ComponentView, snapshot: Snapshot) -> None:
        ready = rule.list_ready_dependencies(rank, snapshot)
        if self.dependencies - ready or rule.has_cache_fault(snapshot):
            self.excused_until = snapshot.now + RECONNECT_S
        self.dependencies = ready


class FeatureWatch:
    """Collects the evidence about each rank's features.

    Create it after the adoption: the log of an adopted rank may have errors of faults that are over.
    """

    def __init__(self, state: NodeState, history: CacheHistory) -> None:
        self._state = state
        self._history = history
        self._adopted = {view.instance for view in state.components.values()}
        self._watched: dict[str, _WatchedRank] = {}
        """The watched ranks, by instance."""
        self._lane = Lane()

    async def read_ranks(self) -> None:
        ranks = [view for view in self._state.components.values() if view.spec.kind == "rank" and view.instance]
        self._watched = {rank.instance: self._watched.get(rank.instance) or self._begin_watch(rank) for rank in ranks}
        for rank in ranks:
            self._publish_evidence(rank)
        due = [rank for rank in ranks if rank.state in PAST_STARTUP and self._watched[rank.instance].features]
        if not due:
            return
        for rank in due:
            watched = self._watched[rank.instance]
            if rank.pid and watched.protections is None:
                watched.protections = RankProtections(rank.spec, rank.pid)
        samples = await self._lane.run(lambda: [self._watched[rank.instance].read_files(rank.spec) for rank in due])
        snapshot = self._state.create_snapshot(time.monotonic())
        for rank, sample in zip(due, samples, strict=True):
            self._update_evidence(rank, sample, snapshot)

    def _begin_watch(self, rank: ComponentView) -> _WatchedRank:
        features = {feature: FeatureEvidence(feature) for feature in list_features(rank.spec.argv)}
        output = OutputReader(rank.spec.log_file, rank.instance)
        return _WatchedRank(output, features, time.monotonic(), is_adopted=rank.instance in self._adopted)

    def _update_evidence(self, rank: ComponentView, sample: _FeatureSample, snapshot: Snapshot) -> None:
        now = snapshot.now
        watched = self._watched[rank.instance]
        watched.compare_dependencies(rank, snapshot)
        report = sample.breaker
        if report is not None:
            report = replace(report, last_error=self._redact(report.last_error), defect=self._redact(report.defect))
        for feature, previous in watched.features.items():
            if feature is Feature.CACHE and report and not report.defect:
                # The counts of an adopted rank may include faults that are over.
                baseline = rank.active_breaker or (report if watched.is_adopted else BreakerReport())
                evidence = add_report(previous, baseline, report, now)
            else:
                evidence = self._add_log(rank, previous, sample.errors.get(feature), now)
                evidence = add_stall(evidence, rank, now)
            watched.features[feature] = rule.forget_errors(evidence, now, is_excused=now < watched.excused_until)
        self._state.record_plugins(rank.name, rank.instance, report, sample.missing_protections)
        self._publish_evidence(rank)

    def _add_log(
        self, rank: ComponentView, evidence: FeatureEvidence, error: FeatureError | None, now: float
    ) -> FeatureEvidence:
        if error is not None:
            is_early = rank.instance not in self._adopted and now - (rank.ready_at or 0.0) < rule.FIRST_TESTS_S
            evidence = rule.add_error(evidence, replace(error, text=self._redact(error.text)), now, is_early=is_early)
        return rule.add_hits(evidence, self._count_hits(rank, evidence.feature), now)

    def _redact(self, text: str) -> str:
        return truncate_text(self._state.redact(text))

    def _publish_evidence(self, rank: ComponentView) -> None:
        self._state.record_features(rank.name, rank.instance, dict(self._watched[rank.instance].features))

    def _count_hits(self, rank: ComponentView, feature: Feature) -> float:
        """Return the count that proves a feature of the rank to work.

        vLLM has one counter for the tokens that any connector has supplied, to tests and to clients.
        """
        history = self._history.ranks.get(rank.name)
        latest = history.latest if history else None
        # An earlier sample may be of the previous instance.
        hits = latest.counts.external_hits if latest and latest.at >= self._watched[rank.instance].since else 0.0
        if rank.spec.get_params("canary", PromptParams)["is_decode"]:
            # Its canary needs a transfer, which also shows without metrics.
            is_answered = rank.get_result("canary").shown_status is CheckStatus.OK
            return max(hits, is_answered) if feature is Feature.TRANSFER else 0.0
        return hits if feature is Feature.CACHE else 0.0
