"""A failed load of real blocks never causes a wrong response, on this replica or on another one."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.ascend.seeded_faults import CHANGES, fail_a_load_of_each_replica, run_faults
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import FAILED, RELAY, RIGHT, WRONG, A, B, block_cluster, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def cluster(lab, tmp_path_factory):
    """Each replica has two workers, and b has the policy that is not safe by itself."""
    # The datasystem rejects a dot in a key.
    model = shutil.copytree(lab.get_model(), tmp_path_factory.mktemp("models") / "GLM-5.2")
    changes = {
        "groups.a.model": model,
        "groups.b.model": model,
        "groups.b.kv_connector.extra": {"kv_load_failure_policy": "recompute"},
    }
    with block_cluster(lab, CHANGES | changes) as started:
        yield started


@pytest.fixture(autouse=True)
def _healthy_cache(cluster):
    cluster.wait_until_shared()


def count_failed_loads(cluster, node="n1"):
    return cluster.read_report(node).calls["load"].failed


def assert_right_afterwards(cluster, prompts):
    """The replica b comes first, so that it would also save what it has kept."""
    cluster.nodes.wait("closed breaker", lambda: not cluster.read_report("n1").is_open)
    assert {cluster.complete(base, prompt).result for base in (B, A, RELAY) for prompt in prompts} == {RIGHT}


def test_requests_with_one_prefix_are_right_after_its_load_has_failed(cluster):
    document = cluster.store(A)
    prompts = [document + create_text(3.2) for _ in range(4)]
    before = count_failed_loads(cluster)
    # Only the second worker fails, and the step lasts until the breaker has closed again.
    with cluster.fault("copy-in.1"), cluster.fault("step", "sleep 2"), ThreadPoolExecutor() as pool:
        results = set(pool.map(lambda prompt: cluster.complete(B, prompt, tokens=1).result, prompts))
    assert count_failed_loads(cluster) > before
    assert FAILED in results
    assert WRONG not in results
    assert_right_afterwards(cluster, prompts)


def test_a_request_that_is_cancelled_in_a_failing_load_leaves_no_blocks(cluster):
    prompt = cluster.store(A) + create_text(2.2)
    before = count_failed_loads(cluster)
    with cluster.fault("copy-in", "2"):
        assert "Timeout" in cluster.complete(B, prompt, seconds=1.5).detail
        cluster.nodes.wait("failed load", lambda: count_failed_loads(cluster) > before)
    assert_right_afterwards(cluster, [prompt])


def test_a_block_that_is_evicted_after_its_lookup_opens_no_breaker(cluster):
    prompt = cluster.store(A, blocks=60) + create_text(2.2)
    before = cluster.read_report("n1")
    lookups = before.calls["lookup"].succeeded
    with ThreadPoolExecutor() as pool, cluster.fault("copy-in", "sleep 1.5"):
        response = pool.submit(cluster.complete, B, prompt)
        cluster.nodes.wait("lookup", lambda: cluster.read_report("n1").calls["lookup"].succeeded > lookups)
        cluster.evict_blocks()
    assert response.result().result == FAILED
    after = cluster.read_report("n1")
    assert after.calls["load"].missed > before.calls["load"].missed
    assert after.openings == before.openings, after.last_error
    assert_right_afterwards(cluster, [prompt])


def test_the_relay_hides_loads_that_keep_failing(cluster):
    documents = [cluster.store(base) for base in (A, B) * 6]
    before = sum(count_failed_loads(cluster, node) for node in ("n0", "n1"))
    with cluster.fault("copy-in"):
        assert {cluster.complete(RELAY, document + "y").result for document in documents} == {RIGHT}
    assert sum(count_failed_loads(cluster, node) for node in ("n0", "n1")) > before


def test_a_load_may_take_much_longer_than_the_timeouts(cluster):
    document = cluster.store(B, blocks=18)
    before = cluster.read_report("n0")
    # Each of its three batches exceeds the timeout for a copy.
    with cluster.fault("copy-in", "sleep 7"):
        assert cluster.count_hits(A, document + "y") >= len(document)
    assert cluster.read_report("n0").openings == before.openings


@pytest.mark.timeout(3600)
def test_through_the_relay_seeded_faults_cause_no_wrong_and_no_failed_response(cluster):
    ranks = cluster.nodes.pids("rank")
    before = {node: cluster.read_report(node).calls["load"] for node in ("n0", "n1")}
    bad_responses = run_faults(cluster, first=[fail_a_load_of_each_replica])
    reports = {node: cluster.read_report(node) for node in before}
    print(*reports.values(), sep="\n")
    assert bad_responses == []
    assert cluster.nodes.pids("rank") == ranks
    for node, report in reports.items():
        assert report.calls["load"].failed > before[node].failed
        assert report.calls["load"].succeeded > before[node].succeeded
    cluster.wait_until_shared()
