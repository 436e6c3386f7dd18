"""Two ranks of a model with experts, on two nodes: the synchronous load of one blocks the steps of both."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.ascend_cluster import build_group
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import RIGHT, A, B, block_cluster, create_text
from tests.support.cluster_file import STORE

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.heavy,
    pytest.mark.one_release,
    pytest.mark.releases(*WITH_STORE),
    pytest.mark.timeout(1200),
]


def test_a_rank_that_waits_for_the_long_load_of_another_node_is_healthy(lab):
    args = {"distributed-executor-backend": "mp"}
    group = build_group(lab, {"n0": 1, "n1": 1}, model="moe", args=args, kv_connector=STORE)
    changes = {"groups": {"a": group}, "router.groups": ["a"], "datasystem.breaker.batch_size": "1MB"}
    with block_cluster(lab, changes) as cluster, ThreadPoolExecutor() as pool:
        cluster.wait_until_shared()
        document = cluster.store(B, blocks=40)
        with cluster.fault("copy-in", "sleep 0.5"):
            loading = pool.submit(cluster.complete, A, document + "y")
            cluster.nodes.wait("the load", lambda: cluster.is_loading("n0"))
            waiting = pool.submit(cluster.complete, B, create_text(0.5))
            cluster.nodes.wait("a long load", lambda: cluster.read_progress("n0")[0].blocking_at)
            assert not waiting.done()
            assert cluster.watch_ranks([loading, waiting]) == set()
        assert (loading.result().result, waiting.result().result) == (RIGHT, RIGHT)
