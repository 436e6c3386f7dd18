"""Seeded faults of the cache, while clients use a `BlockCluster` through its relay."""

import functools
import itertools
import operator
import os
import random
import signal
import time

from tests.support.block_cluster import RELAY, REPLICAS, RIGHT, TWO_WORKERS, WRONG, A, B, count_results, create_text

DURATION_S = float(os.environ.get("YRNODE_TEST_FAULTS_S", "0"))
SEED = int(os.environ.get("YRNODE_TEST_FAULTS_SEED", "1"))
COORDINATOR = "coordinator"
CHANGES = TWO_WORKERS | {"datasystem.breaker.batch_size": "4MB"}
SMALL_CACHES = {f"groups.{group}.args.num-gpu-blocks-override": 73 for group in "ab"}
"""One of the blocks is reserved."""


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
    cluster.wait_for_replacement(node, cluster.signal_process(node, signal.SIGKILL))


def freeze_worker(cluster, source):
    node = source.choice(["n0", "n1"])
    cluster.wait_for_replacement(node, cluster.signal_process(node, signal.SIGSTOP))


def kill_coordinator(cluster, _source):
    cluster.wait_for_replacement("n0", cluster.signal_process("n0", signal.SIGKILL, COORDINATOR), COORDINATOR)


def freeze_coordinator(cluster, _source):
    cluster.wait_for_replacement("n0", cluster.signal_process("n0", signal.SIGSTOP, COORDINATOR), COORDINATOR)


def cancel_loads(cluster, source):
    """Return the nodes on which a client has left during a load. The other clients seldom do, as loads are short."""
    nodes = set()
    for node, writer in (("n0", B), ("n1", A)):
        document = cluster.store(writer, blocks=16)
        with cluster.fault(source.choice(["copy-in", "copy-in.0"]), "sleep 0.8"):
            response = cluster.complete(REPLICAS[node], document + "y", seconds=source.uniform(0.5, 1.5))
            assert response.result != WRONG
            if "Timeout" in response.detail and cluster.is_loading(node):
                nodes.add(node)
    return nodes


def preempt_requests(cluster, source):
    """Return the nodes that have preempted one. Each response needs one more of the blocks of `SMALL_CACHES`."""
    before = {node: cluster.read_counter(base, "num_preemptions") for node, base in REPLICAS.items()}
    responses = cluster.complete_all(RELAY, [create_text(8.9, source) for _ in range(18)], tokens=24)
    assert [each for each in responses if each.result != RIGHT] == []
    return {node for node, base in REPLICAS.items() if cluster.read_counter(base, "num_preemptions") > before[node]}


def in_each_replica(fault):
    """Return a fault that repeats this one until it has occurred on both nodes."""

    @functools.wraps(fault)
    def repeat(cluster, source):
        remaining = set(REPLICAS)

        def has_occurred():
            remaining.difference_update(fault(cluster, source))
            return not remaining

        cluster.nodes.wait(fault.__name__, has_occurred, 180)

    return repeat


COPY_FAULTS = [fail_loads, fail_loads, fail_saves, delay_copies, copy_after_failing, evict_during_loads]
PROCESS_FAULTS = [kill_worker, freeze_worker, kill_coordinator, freeze_coordinator]


def plan_faults(source, end, further):
    """Yield each fault once, and then further ones until the monotonic time `end`."""
    faults = [*COPY_FAULTS, *PROCESS_FAULTS, *further]
    yield from source.sample(faults, len(faults))
    while time.monotonic() < end:
        yield source.choice(COPY_FAULTS + faults)


def wait_for_hits(cluster):
    """Wait until the clients' requests have made each replica load and save blocks again."""

    def count_copies():
        return [cluster.read_report(node).calls[kind].succeeded for node in REPLICAS for kind in ("load", "save")]

    before, began = count_copies(), time.monotonic()
    cluster.nodes.wait("loads and saves", lambda: all(map(operator.gt, count_copies(), before)), 120)
    print(f"hits have returned after {time.monotonic() - began:.1f} s")


def run_faults(cluster, duration_s=DURATION_S, first=(), further=(), is_guarded=True):
    """Return the bad responses. The run ends early at a wrong one, or when a rank has restarted.

    `first`: faults before the seeded ones. `further`: more kinds of seeded faults. `is_guarded`: the ranks have
    the cache plug-in's guard, so hits must return after each fault.
    """
    ranks = cluster.nodes.pids("rank")
    cluster.wait_until_shared()
    source = random.Random(SEED)
    # Together they exceed a rank's own cache. The first ones are popular, so requests share their loads.
    documents = [create_text(16, source) for _ in range(32)]
    documents += documents[:4] * 2
    with (
        cluster.under_load(documents, clients=6, tokens=4, seed=SEED) as responses,
        cluster.under_load(documents, clients=2, tokens=4, seed=SEED, seconds=0.4) as impatient,
    ):
        for fault in itertools.chain(first, plan_faults(source, time.monotonic() + duration_s, further)):
            time.sleep(5)
            if WRONG in count_results(responses + impatient) or cluster.nodes.pids("rank") != ranks:
                break
            print(time.strftime("%T"), count_results(responses), fault.__name__)
            if nodes := fault(cluster, source):
                print("it has occurred on", *sorted(nodes))
            if is_guarded:
                wait_for_hits(cluster)
    print(f"responses: {count_results(responses)}; of clients that cancel: {count_results(impatient)}")
    return [each for each in responses if each.result != RIGHT] + [each for each in impatient if each.result == WRONG]
