"""Asynchronous loads of real blocks, and long copies of every kind, with and without the circuit breaker."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.ascend.seeded_faults import SMALL_CACHES
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import FAILED, RIGHT, TWO_WORKERS, A, B, block_cluster, count_results, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]

RANKS = {"n0": "rank/a/0", "n1": "rank/b/0"}
LONG_BLOCKS = 40
SLOW_BATCH = "sleep 0.45"
"""A long copy then takes 18 s. Without progress, a rank is unhealthy after 16 s."""


@pytest.fixture(scope="module", params=["breaker", "no-breaker"])
def cluster(request, lab):
    """The replica a loads synchronously, and b has `load_async`. A batch is one block."""
    changes = {
        "datasystem.breaker": {"enabled": request.param == "breaker", "batch_size": "1MB"},
        "groups.b.kv_connector.ascend_store.extra": {"load_async": True},
    }
    with block_cluster(lab, SMALL_CACHES | TWO_WORKERS | changes) as started:
        yield started


@pytest.fixture
def unharmed(cluster):
    """After the test, no rank has restarted, and no block is held for a request that has ended."""
    cluster.wait_until_shared()
    ranks = cluster.nodes.pids("rank")
    yield
    cluster.wait_for_free_blocks()
    assert cluster.nodes.pids("rank") == ranks


def assert_right(responses):
    assert count_results(responses) == {RIGHT: len(responses)}, responses


@pytest.mark.usefixtures("unharmed")
def test_a_cancelled_load_corrupts_no_other_request(cluster):
    """First both workers are slow, and then only the second one."""
    for fault in ("copy-in", "copy-in.1"):
        document = cluster.store(A, blocks=30)
        # Together they need the blocks into which the document is being copied.
        prompts = [create_text(17.2) for _ in range(4)]
        with cluster.fault(fault, "sleep 0.12"):
            assert "Timeout" in cluster.complete(B, document + "y", seconds=1).detail
            assert cluster.is_loading("n1")
            assert_right(cluster.complete_all(B, prompts, tokens=30))
        assert_right(cluster.complete_all(B, prompts))


@pytest.mark.usefixtures("unharmed")
def test_a_failed_load_fails_only_its_request(cluster):
    """First both workers fail, and then the second one is late instead."""
    for second_worker in ("", "sleep 1"):
        cluster.wait_until_shared()
        prompt = cluster.store(A, blocks=3) + create_text(2.2)
        with ThreadPoolExecutor() as pool:
            other = pool.submit(cluster.complete, B, create_text(0.5), 40)
            with cluster.fault("copy-in.0"), cluster.fault("copy-in.1", second_worker):
                assert cluster.complete(B, prompt).result == FAILED
        cluster.wait_for_free_blocks()
        assert_right([other.result(), cluster.complete(B, prompt), cluster.complete(A, prompt)])


@pytest.mark.usefixtures("unharmed")
def test_a_preempted_request_loads_its_blocks_again(cluster):
    """The prompts fill the KV cache, and each response needs another block."""
    before = cluster.read_counter(B, "num_preemptions")
    with ThreadPoolExecutor() as pool, cluster.fault("copy-in", "sleep 0.3"):
        responses = pool.submit(cluster.complete_all, B, [create_text(8.8) for _ in range(8)], 50)
        cluster.nodes.wait("a load", lambda: cluster.is_loading("n1"))
    assert_right(responses.result())
    assert cluster.read_counter(B, "num_preemptions") > before


@pytest.mark.usefixtures("unharmed")
def test_long_loads_are_healthy(cluster):
    """The second request for b finds no room beside the load, and holds up the canaries."""
    documents = {A: cluster.store(B, LONG_BLOCKS), B: cluster.store(A, LONG_BLOCKS)}
    with ThreadPoolExecutor() as pool, cluster.fault("copy-in", SLOW_BATCH):
        requests = [pool.submit(cluster.complete, base, document + "y") for base, document in documents.items()]
        cluster.nodes.wait("the loads", lambda: all(map(cluster.is_loading, RANKS)))
        requests.append(pool.submit(cluster.complete, B, create_text(LONG_BLOCKS)))
        assert cluster.watch_ranks(requests) == set()
    assert_right([request.result() for request in requests])
    assert cluster.read_progress("n0")[0].blocking_at
    assert all(slot.background_at for slot in cluster.read_progress("n1"))


@pytest.mark.usefixtures("unharmed")
def test_a_long_save_is_healthy(cluster):
    before, _ = cluster.read_progress("n0")
    with ThreadPoolExecutor() as pool, cluster.fault("copy-out", SLOW_BATCH):
        request = pool.submit(cluster.complete, A, create_text(LONG_BLOCKS + 0.2))
        assert cluster.watch_ranks([request]) == set()
    assert_right([request.result()])
    assert cluster.read_progress("n0")[0].blocking_at > before.blocking_at


def test_a_load_that_stands_still_is_a_hang_and_so_is_a_forward_pass_beside_a_load(cluster):
    """It comes last, because it leaves both replicas stuck."""
    cluster.wait_until_shared()
    documents = {A: cluster.store(B), B: cluster.store(A, blocks=60)}
    with cluster.fault("copy-in", "sleep 600"):
        cluster.complete(A, documents[A] + "y", seconds=0.5)
        cluster.nodes.wait("the load of a", lambda: cluster.is_loading("n0"))
    with cluster.fault("copy-in", "sleep 1.5"):
        cluster.complete(B, documents[B] + "y", seconds=3)
        with cluster.fault("step", "hang"):
            for node, name in RANKS.items():
                cluster.nodes.wait("the hang", lambda at=cluster.nodes[node], name=name: is_unhealthy(at, name))
            assert cluster.is_loading("n1")


def is_unhealthy(node, rank):
    return node.component(rank)["state"] == "unhealthy"
