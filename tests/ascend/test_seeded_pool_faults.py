"""Seeded faults of Mooncake's real pool, to which the replicas lend their memory, while clients use the relay."""

import random
import time

import pytest

from tests.ascend.seeded_faults import DURATION_S, SEED
from tests.support.block_cluster import REPLICAS, RIGHT, UNGUARDED, WRONG, A, B, count_results, create_text
from tests.support.pool_cluster import MASTER, kill_and_wait, pool_cluster

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(3600)]
GROUPS = {"n0": "a", "n1": "b"}


def crash_replica(cluster, source):
    node = source.choice(list(REPLICAS))
    kill_and_wait(cluster, node, f"rank/{GROUPS[node]}/0")


def restart_replica(cluster, source):
    node = source.choice(list(REPLICAS))
    done = cluster.nodes[node].cli("restart", GROUPS[node], "--yes")
    assert done.returncode == 0, done.stdout + done.stderr
    cluster.nodes.wait_ready(300)


def kill_master(cluster, _source):
    kill_and_wait(cluster, "n0", MASTER)


def fill_pool(cluster, source):
    """Loads wait between their lookup and their copy, while new prompts evict the blocks."""
    with cluster.fault("pool-load", "sleep 0.5"):
        for base in (A, B) * 6:
            assert cluster.complete(base, create_text(40, source)).result == RIGHT


def fail_loads(cluster, source):
    with cluster.fault("pool-load", "bad"):
        time.sleep(source.uniform(1, 4))


FAULTS = [crash_replica, restart_replica, kill_master, fill_pool, fail_loads]


def plan_faults(source):
    """Yield each fault once, beginning with a crash, and then further ones until the duration has passed."""
    end = time.monotonic() + DURATION_S
    yield from FAULTS
    while time.monotonic() < end:
        yield source.choice(FAULTS)


def run_faults(cluster):
    """Return the bad responses. The run ends early at a wrong one."""
    cluster.wait_until_shared()
    source = random.Random(SEED)
    # Together they exceed a rank's own cache. The first ones are popular, so requests share their loads.
    documents = [create_text(12, source) for _ in range(24)]
    documents += documents[:4] * 2
    with (
        cluster.under_load(documents, clients=4, tokens=4, seed=SEED) as responses,
        cluster.under_load(documents, clients=1, tokens=4, seed=SEED, seconds=0.4) as impatient,
    ):
        for fault in plan_faults(source):
            time.sleep(10)
            print(time.strftime("%T"), count_results(responses), fault.__name__)
            fault(cluster, source)
            if WRONG in count_results(responses + impatient):
                break
            wait_for_hits(cluster)
    print(f"responses: {count_results(responses)}; of clients that cancel: {count_results(impatient)}")
    return [each for each in responses if each.result != RIGHT] + [each for each in impatient if each.result == WRONG]


def wait_for_hits(cluster):
    """Wait until each replica loads what the other has saved. Until then, a request without the relay may fail."""

    def has_loaded(writer, reader):
        document = create_text(4)
        results = [cluster.complete(writer, document + "x").result]
        hits = cluster.read_counter(reader)
        results.append(cluster.complete(reader, document + "y").result)
        assert WRONG not in results
        return set(results) == {RIGHT} and cluster.read_counter(reader) > hits

    cluster.nodes.wait("hits", lambda: has_loaded(A, B) and has_loaded(B, A), 120)


def test_no_response_is_wrong_or_lost_and_hits_return_after_each_fault(lab):
    with pool_cluster(lab, "mooncake", segment_size="256MB") as cluster:
        assert run_faults(cluster) == []
        print(*(cluster.read_report(node) for node in REPLICAS), sep="\n")


@pytest.mark.foreign
def test_without_the_guard_the_same_faults_give_wrong_responses(lab):
    with pool_cluster(lab, "mooncake", UNGUARDED, segment_size="256MB") as cluster:
        assert WRONG in count_results(run_faults(cluster))
