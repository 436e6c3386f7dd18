"""Two replicas with `load_async` under seeded faults, with cancels and preemption."""

import pytest

from tests.ascend.seeded_faults import (
    CHANGES,
    SMALL_CACHES,
    cancel_loads,
    fail_a_load_of_each_replica,
    in_each_replica,
    preempt_requests,
    run_faults,
)
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import REPLICAS, block_cluster

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(3600)]


def test_through_the_relay_seeded_faults_of_asynchronous_loads_cause_no_wrong_and_no_failed_response(lab):
    """Each of the first faults lasts until it has occurred in both replicas."""
    changes = {f"groups.{group}.kv_connector.ascend_store.extra": {"load_async": True} for group in "ab"}
    changes["groups.a.kv_connector.extra"] = {"kv_load_failure_policy": "recompute"}
    # The saves of a small, full cache block the steps for seconds, so that few requests would meet a fault.
    changes["datasystem.shared_memory"] = "2GB"
    further = [cancel_loads, preempt_requests]
    first = [*map(in_each_replica, further), fail_a_load_of_each_replica]
    with block_cluster(lab, CHANGES | SMALL_CACHES | changes) as cluster:
        ranks = cluster.nodes.pids("rank")
        assert run_faults(cluster, first=first, further=further) == []
        assert cluster.nodes.pids("rank") == ranks
        for node, base in REPLICAS.items():
            report = cluster.read_report(node)
            names = ("num_preemptions", "prefix_cache_hits", "external_prefix_cache_hits")
            counters = {name: cluster.read_counter(base, name) for name in names}
            print(node, report, counters)
            assert all(counters.values())
            assert report.calls["load"].succeeded
            first_worker, second_worker = cluster.read_progress(node)
            assert first_worker.background_at or second_worker.background_at, "no load was slow"
        cluster.wait_for_free_blocks()
        cluster.wait_until_shared()
