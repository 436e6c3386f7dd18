"""Seeded faults of the cache, while clients use a `BlockCluster` through its relay."""

import itertools
import os
import random
import signal
import time

from tests.support.block_cluster import RIGHT, WRONG, count_results, create_text

DURATION_S = float(os.environ.get("YRNODE_TEST_FAULTS_S", "0"))
SEED = int(os.environ.get("YRNODE_TEST_FAULTS_SEED", "1"))
CHANGES = {"groups.b.tensor_parallel": 2, "datasystem.breaker.batch_size": "4MB"}


def fail_a_load_of_each_replica(cluster, _source):
    """The other faults end after some seconds, in which a replica may load nothing."""

    def count_failures(node):
        return cluster.read_report(node).calls["load"].failed

    before = {node: count_failures(node) for node in ("n0", "n1")}
    with cluster.fault("copy-in"):
        cluster.nodes.wait("failed loads", lambda: all(count_failures(node) > before[node] for node in before), 120)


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
WORKER_FAULTS = [kill_worker, freeze_worker]


def plan_faults(source, duration_s):
    """Yield each fault once, and then further ones until the time is over."""
    end = time.monotonic() + duration_s
    faults = COPY_FAULTS + WORKER_FAULTS
    yield from source.sample(faults, len(faults))
    while time.monotonic() < end:
        yield source.choice(COPY_FAULTS + faults)


def run_faults(cluster, duration_s=DURATION_S, first=()):
    """Return the bad responses. The run ends early at a wrong one. `first`: faults before the seeded ones."""
    cluster.wait_until_shared()
    source = random.Random(SEED)
    # Together they exceed a rank's own cache. The first ones are popular, so requests share their loads.
    documents = [create_text(16, source) for _ in range(32)]
    documents += documents[:4] * 2
    with (
        cluster.under_load(documents, clients=6, tokens=4, seed=SEED) as responses,
        cluster.under_load(documents, clients=2, tokens=4, seed=SEED, seconds=0.4) as impatient,
    ):
        for fault in itertools.chain(first, plan_faults(source, duration_s)):
            time.sleep(5)
            if WRONG in count_results(responses + impatient):
                break
            print(time.strftime("%T"), count_results(responses), fault.__name__)
            fault(cluster, source)
    print(f"responses: {count_results(responses)}; of clients that cancel: {count_results(impatient)}")
    return [each for each in responses if each.result != RIGHT] + [each for each in impatient if each.result == WRONG]
