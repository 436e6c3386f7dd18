"""With Mooncake or memcache as the store, a failed load fails its request, and leaves no wrong block anywhere."""

import pytest

from tests.ascend.failed_load import check_failed_load
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import TWO_WORKERS
from tests.support.pool_cluster import pool_cluster

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(1200)]
SINCE_0_23 = pytest.mark.releases(*WITH_STORE)
LAYERWISE = {"use_layerwise": True}


@pytest.mark.parametrize(
    ("backend", "model", "extra"),
    [
        pytest.param("mooncake", "glm5", {}, id="mooncake"),
        pytest.param("mooncake", "hybrid", {}, id="mooncake-hybrid", marks=SINCE_0_23),
        pytest.param("mooncake", "glm5", {"load_async": True}, id="mooncake-async"),
        pytest.param("memcache", "glm5", {}, id="memcache", marks=SINCE_0_23),
        pytest.param("memcache", "hybrid", {}, id="memcache-hybrid", marks=SINCE_0_23),
        pytest.param("memcache", "glm5", LAYERWISE, id="memcache-layerwise", marks=SINCE_0_23),
        pytest.param("memcache", "hybrid", LAYERWISE, id="memcache-layerwise-hybrid", marks=SINCE_0_23),
    ],
)
def test_a_failed_load_gives_no_wrong_response_and_no_restart(lab, backend, model, extra):
    with pool_cluster(lab, backend, TWO_WORKERS, model=model, extra=extra) as cluster:
        ranks = cluster.nodes.pids("rank")
        check_failed_load(cluster, "pool-load.0.1", "bad")
        if extra == LAYERWISE:
            check_failed_load(cluster, "pool-lease.0.1", "bad")
        cluster.wait_for_free_blocks()
        assert cluster.nodes.pids("rank") == ranks
