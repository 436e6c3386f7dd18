"""What the circuit breaker costs a healthy cache, and what a fault or a long load costs other streams.

Two replicas of the Ascend lab share real blocks. Needs root.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import signal
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from tests.support import ascend
from tests.support.ascend_releases import NEWEST
from tests.support.block_cluster import RELAY, RIGHT, A, B, BlockCluster, block_cluster, count_results, create_text
from yrnode.injected.cache_plugin.breaker import Breaker
from yrnode.injected.cache_plugin.copy_progress import CopyProgress, ProgressSlot
from yrnode.injected.cache_plugin.guarded_client import GuardedClient
from yrnode.injected.cache_plugin.save_gate import SaveGate
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.injected.cache_plugin.shared_state import SharedState, Slot, map_slots
from yrnode.model.units import MB

CALLS = 5000
LOST_MACHINE_S = 60.0
LONG_LOAD_S = 30.0
LONG_LOAD_BLOCKS = 60
MAX_PAUSE_S = 2.0
"""The target for a stream beside an asynchronous load."""


def measure_calls(directory: Path) -> None:
    """The client returns at once, so all of the time is the breaker's. The engine has 16 workers."""
    keys = [f"key-{number}" for number in range(64)]
    blocks = [SimpleNamespace(blob_list=[SimpleNamespace(size=MB // 16)] * 160)] * len(keys)
    state = SharedState(map_slots(directory / "state", Slot, 17), 0)
    breaker = Breaker(state, is_enabled=True)
    progress = CopyProgress(ProgressSlot())
    instant = SimpleNamespace(exist=lambda keys: [True] * len(keys), mget_h2d=lambda *_: [], mset_d2h=lambda *_: None)
    settings = Settings(True, 1, 5, 64 * MB, str(directory))
    client = GuardedClient(instant, settings, state, SaveGate(state), breaker, progress)
    calls: dict[str, Callable[[], object]] = {
        "lookup": partial(client.exist, keys),
        "load": partial(client.mget_h2d, keys, blocks),
        "save": partial(client.mset_d2h, keys, blocks),
    }
    for name, call in calls.items():
        print(f"{name} of 64 blocks of 10 MB: {timeit.timeit(call, number=CALLS) / CALLS * 1e6:.0f} µs")


def measure_hits(cluster: BlockCluster, name: str, document_count: int, request_count: int) -> None:
    """Each run sends the same requests in the same order."""

    def read_hits(counter: str) -> float:
        return float(sum(cluster.read_counter(base, counter) for base in (A, B)))

    source = random.Random(name)
    documents = [create_text(16, source) for _ in range(document_count)]
    before = {counter: read_hits(counter) for counter in ("prefix_cache_hits", "external_prefix_cache_hits")}
    prompts = [source.choice(documents) + create_text(1.2, source) for _ in range(request_count)]
    responses = [cluster.complete(source.choice((A, B)), prompt, tokens=1) for prompt in prompts]
    local, external = (read_hits(counter) - value for counter, value in before.items())
    print(f"{name}: {local:.0f} local and {external:.0f} external hit tokens, {count_results(responses)}")


def measure_pause(cluster: BlockCluster, name: str, cause_fault: Callable[[], None]) -> None:
    cluster.wait_until_shared()
    documents = [cluster.store(A, blocks=12) for _ in range(16)]
    with cluster.under_load(documents, base=B) as responses:
        time.sleep(2)
        cause_fault()
        time.sleep(5)
    print(f"{name}: longest pause {max(each.pause_s for each in responses):.1f} s, {count_results(responses)}")


def break_worker(cluster: BlockCluster, number: signal.Signals, *, in_copy: bool) -> None:
    # The rank then spends nearly all its time in copies.
    with contextlib.ExitStack() as faults:
        if in_copy:
            faults.enter_context(cluster.fault("copy-in", "sleep 0.5"))
            faults.enter_context(cluster.fault("copy-out", "sleep 0.5"))
            time.sleep(1)
        pid = cluster.signal_process("n0", number)
    cluster.wait_for_replacement("n0", pid)


def lose_machine(cluster: BlockCluster) -> None:
    """It has the only member of etcd, so its worker stays in the ring."""
    cluster.nodes.switch.cut("n0")
    cluster.nodes["n0"].kill_everything()
    time.sleep(LOST_MACHINE_S / 2)
    with cluster.under_load([create_text(8) for _ in range(20)], base=RELAY) as responses:
        time.sleep(LOST_MACHINE_S / 2)
    print(f"through the relay, {LOST_MACHINE_S / 2:g} to {LOST_MACHINE_S:g} s later: {count_results(responses)}")
    print(cluster.nodes["n1"].cli("status").stdout)


def measure_faults(cluster: BlockCluster) -> None:
    for in_copy in (False, True):
        for name, number in (("killed worker", signal.SIGKILL), ("frozen worker", signal.SIGSTOP)):
            label = f"{name} during a copy" if in_copy else name
            measure_pause(cluster, label, partial(break_worker, cluster, number, in_copy=in_copy))
    measure_pause(cluster, "lost machine", partial(lose_machine, cluster))


def measure_healthy_cache(cluster: BlockCluster) -> None:
    measure_hits(cluster, "cache with room", document_count=12, request_count=50)
    measure_hits(cluster, "full cache", document_count=50, request_count=200)


def measure_pause_beside_load(cluster: BlockCluster, name: str, writer: str, reader: str) -> float:
    """The other clients send new prompts, so that their pauses include lookups and saves."""
    document = cluster.store(writer, blocks=LONG_LOAD_BLOCKS)
    with cluster.under_load([""], base=reader, clients=2, tokens=100) as responses:
        time.sleep(1)
        with cluster.fault("copy-in", f"sleep {LONG_LOAD_S / LONG_LOAD_BLOCKS}"):
            loaded = cluster.complete(reader, document + "y")
    results = count_results([loaded, *responses])
    pause_s: float = max(each.pause_s for each in responses)
    print(f"{name} load of {loaded.pause_s:.1f} s: longest pause of another stream {pause_s:.2f} s, {results}")
    if set(results) != {RIGHT} or loaded.pause_s < LONG_LOAD_S:
        sys.exit("a response was not right, or the document was not loaded")
    return pause_s


def measure_long_loads(cluster: BlockCluster) -> None:
    cluster.wait_until_shared()
    measure_pause_beside_load(cluster, "synchronous", B, A)
    if measure_pause_beside_load(cluster, "asynchronous", A, B) > MAX_PAUSE_S:
        sys.exit(f"beside an asynchronous load, a stream has paused for more than {MAX_PAUSE_S:g} s")


PARTS: dict[str, tuple[Callable[[BlockCluster], None], dict[str, object]]] = {
    "hits": (measure_healthy_cache, {"datasystem.shared_memory": "256MB"}),
    # A tiny, full cache has pauses of its own, which would hide those of faults.
    "faults": (measure_faults, {"datasystem.shared_memory": "2GB"}),
    "load": (
        measure_long_loads,
        {"datasystem.breaker.batch_size": "1MB", "groups.b.kv_connector.ascend_store.extra": {"load_async": True}},
    ),
}
"""With their changes of the cluster file."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--no-breaker", action="store_true", help="turn the breaker off")
    parser.add_argument("--only", choices=PARTS)
    options = parser.parse_args()
    print(f"vllm-ascend {NEWEST}")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        measure_calls(Path(directory))
        lab = ascend.create_lab(NEWEST, Path(directory))
        # The prompts of this check would change the hits.
        changes = {"datasystem.breaker.enabled": not options.no_breaker, "checks": {"rank.cache": {"period": "30m"}}}
        for measure, own_changes in [PARTS[options.only]] if options.only else PARTS.values():
            with block_cluster(lab, changes | own_changes) as cluster:
                measure(cluster)
                if not options.no_breaker:
                    print(*(cluster.read_report(node) for node in ("n0", "n1")), sep="\n")


if __name__ == "__main__":
    main()
