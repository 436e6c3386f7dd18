"""With `load_async`, the workers of a rank end their loads in different steps."""

import pytest

from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import FAILED, RIGHT, A, B, block_cluster, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]


def test_blocks_are_freed_after_one_worker_has_failed_and_the_other_was_late(lab):
    changes = {"groups.b.tensor_parallel": 2, "groups.b.kv_connector.ascend_store.extra": {"load_async": True}}
    with block_cluster(lab, changes) as cluster:
        cluster.wait_until_shared()
        prompt = cluster.store(A) + create_text(2.2)
        with cluster.fault("copy-in.0", "0.2"), cluster.fault("copy-in.1", "sleep 3"):
            assert cluster.complete(B, prompt).result == FAILED
        assert [cluster.complete(base, prompt).result for base in (B, A)] == [RIGHT, RIGHT]
        cluster.nodes.wait("free blocks", lambda: cluster.read_counter(B, "kv_cache_usage_perc") == 0)
        cluster.wait_until_shared()
