"""The steps with which the tests of each store let a load fail."""

from tests.support.block_cluster import FAILED, RELAY, RIGHT, WRONG, A, B, count_results, create_text


def check_failed_load(cluster, fault, content):
    """Let b fail to load a prefix that four requests share, with this fault of the lab."""
    cluster.wait_until_shared()
    document = cluster.store(A)
    prompts = [document + create_text(3.2) for _ in range(4)]
    with cluster.fault(fault, content):
        results = count_results(cluster.complete_all(B, prompts))
        assert FAILED in results
        assert WRONG not in results
        through_relay = [cluster.complete(RELAY, cluster.store(base) + "y") for base in (A, B, A, B)]
    assert count_results(through_relay) == {RIGHT: 4}
    cluster.wait_until_shared()
    # The replica b comes first, so that it would also save what it has kept.
    later = [cluster.complete(base, prompt + "z") for base in (B, A) for prompt in prompts]
    assert count_results(later) == {RIGHT: 8}
