"""Cache hit rates in the API and in the metrics."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.fake_node_handle import BEGAN, R0, FakeNodeHandle, rank, snapshot, view
from yrnode.api.cache_stats import build_cache_stats
from yrnode.explain.status.cache_stats import CacheCounts, CacheHistory
from yrnode.model.facts import ComponentView
from yrnode.model.feature import Feature, FeatureEvidence
from yrnode.model.identity import DaemonIdentity
from yrnode.model.lifecycle import ComponentState, Tier

IDENTITY = DaemonIdentity("n0", "lab", "1", 0.0)
R1 = "rank/serve/1"


def create_history(*samples: tuple[str, float, CacheCounts]) -> CacheHistory:
    history = CacheHistory()
    for name, at, counts in samples:
        history.add_sample(name, "a", counts, at)
    return history


HITS = create_history(
    (R0, 950.0, CacheCounts(1000, 100, 900, 0)),
    (R0, 999.0, CacheCounts(3000, 600, 2400, 750)),
    (R1, 990.0, CacheCounts(10, 0, 10, 10)),
)


def get_stats(history: CacheHistory = HITS, *changed: ComponentView) -> dict[str, Any]:
    worker = view("worker", Tier.CACHE, started_ticks=BEGAN)
    return build_cache_stats(history, snapshot(worker, rank(R0), rank(R1), *changed), IDENTITY, 60.0)


def test_the_rates_of_all_ranks_are_weighted_by_tokens() -> None:
    found = get_stats()
    assert (found["node"], found["cluster"], found["window_s"]) == ("n0", "lab", 60.0)
    r0, r1 = found["ranks"][R0], found["ranks"][R1]
    assert (r0["use"], r0["local_win"], r0["ext_win"], r0["eff_win"]) == ("hits", 0.25, 0.5, 0.625)
    assert (r0["local_total"], r0["ext_total"], r0["eff_total"]) == (0.2, 0.3125, 0.45)
    assert (r0["sampled_s"], r0["age_s"]) == (49.0, 1.0)
    assert (r1["use"], r1["local_win"], r1["ext_total"], r1["sampled_s"]) == ("no-data", None, 1.0, None)
    assert found["all"]["eff_total"] == pytest.approx(1360 / 3010), "no mean of rates"
    assert found["all"]["tokens"]["window"]["local_queries"] == 2000


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (view("worker", Tier.CACHE, ComponentState.BACKOFF), "worker-not-ready"),
        (view("worker", Tier.CACHE, started_ticks=100 * 990), "cold"),
        (view("worker", Tier.CACHE, started_ticks=BEGAN), "no-hits"),
        (rank(R0, external=False), "not-configured"),
    ],
)
def test_misses_are_explained_by_the_worker(change: ComponentView, expected: str) -> None:
    history = create_history((R0, 950.0, CacheCounts(0, 0, 0, 0)), (R0, 999.0, CacheCounts(2000, 0, 2000, 0)))
    assert get_stats(history, change)["ranks"][R0]["use"] == expected


@pytest.mark.parametrize(
    ("evidence", "expected"),
    [
        ({"is_lasting": True}, "failing"),
        ({"refuted_at": 990.0}, "failing"),
        ({"refuted_at": 990.0, "works": True}, "hits"),
        ({"refuted_at": 900.0}, "hits"),
    ],
)
def test_hits_whose_loads_have_failed_are_not_a_working_cache(evidence: dict[str, Any], expected: str) -> None:
    changed = replace(rank(R0), features={Feature.CACHE: FeatureEvidence(Feature.CACHE, **evidence)})
    assert get_stats(HITS, changed)["ranks"][R0]["use"] == expected


def test_the_effective_rate_without_prefix_caching() -> None:
    assert get_stats(create_history((R0, 999.0, CacheCounts(0, 0, 1000, 900))))["all"]["eff_total"] == 0.9


def test_ranks_without_samples_have_no_rates() -> None:
    history = create_history((R0, 999.0, CacheCounts(1, 0, 0, 0)), ("rank/serve/7", 999.0, CacheCounts(5, 0, 0, 0)))
    assert list(get_stats(history)["ranks"]) == [R0, R1, "rank/serve/7"]
    assert get_stats(CacheHistory())["ranks"][R0]["use"] == "no-data"
    assert get_stats(CacheHistory())["all"]["eff_total"] is None


def samples(node: FakeNodeHandle) -> dict[tuple[str, ...], float]:
    families = text_string_to_metric_families(node.metrics.render().decode())
    found = [s for f in families for s in f.samples if s.name.startswith("yrnode_cache_")]
    assert all((s.labels["node"], s.labels["tier"]) == ("n0", "engine") for s in found)
    return {
        (
            s.name,
            s.labels["component"],
            *(v for k, v in s.labels.items() if k not in ("node", "component", "tier")),
        ): (s.value)
        for s in found
    }


def test_the_metrics_have_the_same_rates(tmp_path: Path) -> None:
    node = FakeNodeHandle(tmp_path)
    node.state = snapshot(view("worker", Tier.CACHE, started_ticks=BEGAN), rank(R0))
    node.metrics.cache_history.add_sample(R0, "a", CacheCounts(1000, 100, 900, 0), 950.0)
    node.metrics.cache_history.add_sample(R0, "a", CacheCounts(3000, 600, 2400, 750), 999.0)
    found = samples(node)
    assert found["yrnode_cache_hit_ratio", R0, "local", "60s"] == 0.25
    assert found["yrnode_cache_hit_ratio", R0, "external", "total"] == 0.3125
    assert found["yrnode_cache_hit_ratio", R0, "effective", "60s"] == 0.625
    assert found["yrnode_cache_tokens_total", R0, "external", "hits"] == 750
    assert found["yrnode_cache_use", R0, "hits"] == 1
    assert found["yrnode_cache_use", R0, "cold"] == 0
