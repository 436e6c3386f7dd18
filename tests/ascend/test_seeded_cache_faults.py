"""Through the relay, seeded faults of the cache cause no wrong and no failed response."""

import itertools
import os
import random
import signal
import time

import pytest

from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import RIGHT, WRONG, block_cluster, count_results, create_text

pytestmark = [pytest.mark.ascend, pytest.mark.releases(*WITH_STORE), pytest.mark.timeout(3600)]
DURATION_S = float(os.environ.get("YRNODE_TEST_FAULTS_S", "180"))
SEED = int(os.environ.get("YRNODE_TEST_FAULTS_SEED", "1"))
CHANGES = {"groups.b.tensor_parallel": 2, "datasystem.shared_memory": "512MB", "datasystem.breaker.batch_size": "4MB"}


def fail_loads(cluster, source):
    with cluster.fault(source.choice(["copy-in", "copy-in.0", "copy-in.1"])):
        time.sleep(source.uniform(1, 4))


def fail_saves(cluster, source):
    with cluster.fault(source.choice(["copy-out", "copy-out.1"])):
        time.sleep(source.uniform(1, 3))


def delay_copies(cluster, source):
    with cluster.fault(source.choice(["copy-in", "copy-in.1", "copy-out"]), f"sleep {source.choice([0.5, 6])}"):
        time.sleep(3)


def copy_after_failing(cluster, source):
    """The fault ends during the copy, so the client reports an error although its last attempt writes the blocks."""
    with cluster.fault(source.choice(["copy-in", "copy-in.1"]), source.choice(["2", "6"])):
        time.sleep(1.5)


def evict_during_loads(cluster, _source):
    with cluster.fault("copy-in", "sleep 1"):
        cluster.evict_blocks()


def kill_worker(cluster, source):
    node = source.choice(["n0", "n1"])
    cluster.wait_for_new_worker(node, cluster.signal_worker(node, signal.SIGKILL))


def freeze_worker(cluster, source):
    node = source.choice(["n0", "n1"])
    cluster.wait_for_new_worker(node, cluster.signal_worker(node, signal.SIGSTOP))


COPY_FAULTS = [fail_loads, fail_loads, fail_saves, delay_copies, copy_after_failing, evict_during_loads]
FAULTS = [*COPY_FAULTS, *COPY_FAULTS, kill_worker, freeze_worker]


def run_faults(cluster):
    """Return the bad responses. The run ends early at a wrong one."""
    cluster.wait_until_shared()
    source = random.Random(SEED)
    # Together they exceed a rank's own cache. The first ones are popular, so requests share their loads.
    documents = [create_text(16, source) for _ in range(32)]
    documents += documents[:4] * 2
    end = time.monotonic() + DURATION_S
    with (
        cluster.under_load(documents, clients=6, tokens=4, seed=SEED) as responses,
        cluster.under_load(documents, clients=2, tokens=4, seed=SEED, seconds=0.4) as impatient,
    ):
        for fault in itertools.cycle(source.sample(FAULTS, len(FAULTS))):
            time.sleep(5)
            if time.monotonic() > end or WRONG in count_results(responses + impatient):
                break
            print(time.strftime("%T"), count_results(responses), fault.__name__)
            fault(cluster, source)
    print(f"responses: {count_results(responses)}; of clients that cancel: {count_results(impatient)}")
    return [each for each in responses if each.result != RIGHT] + [each for each in impatient if each.result == WRONG]


def test_no_response_is_wrong_or_fails(lab):
    with block_cluster(lab, CHANGES) as cluster:
        ranks = cluster.nodes.pids("rank")
        bad_responses = run_faults(cluster)
        reports = [cluster.read_report(node) for node in ("n0", "n1")]
        print(*reports, sep="\n")
        assert bad_responses == []
        assert cluster.nodes.pids("rank") == ranks
        assert all(report.calls["load"].failed and report.calls["load"].succeeded for report in reports)
        cluster.wait_until_shared()


@pytest.mark.foreign
def test_the_same_faults_give_wrong_responses_without_the_breaker(lab):
    with block_cluster(lab, {**CHANGES, "datasystem.breaker.enabled": False}) as cluster:
        assert WRONG in count_results(run_faults(cluster))
