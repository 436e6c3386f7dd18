"""Recovery without a restart: `retry` on the real vLLM, and `scale_down` on the fake one with the API of 0.35."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Set
from pathlib import Path

from bench.result import Row
from bench.serve_again.lab import Measurements
from tests.support import fault_tolerance, vllm
from tests.support.fault_tolerance import API_SERVER, ENGINE, TolerantCluster, is_answering
from yrnode.policy.ranks.engine_recovery import MAX_CONSECUTIVE

RETRY, SCALE_DOWN = "serve-again-retry", "serve-again-scale-down"
SCALE_DOWN_TIMES_S = (0.3, 20.0)
LOSSES = ((3, ENGINE, (0, 1, 2)), (0, API_SERVER, (1, 2)))
"""The rank, its process that is killed, and the remaining ranks."""


def measure_retry(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    with tempfile.TemporaryDirectory() as directory:
        trigger, count = Path(directory, "fault"), min(lab.pairs, MAX_CONSECUTIVE)
        with lab.run_node(fault_tolerance.build_real_cluster(lab.env, trigger)) as node:
            samples = tuple(fault_tolerance.time_real_retry(node, trigger) for _ in range(count))
    yield Row(RETRY, samples)


def measure_scale_down(lab: Measurements, names: Set[str]) -> Iterator[Row]:
    samples, notes = list[float](), list[str]()
    for engine_s in SCALE_DOWN_TIMES_S:
        with fault_tolerance.run_tolerant_cluster("0.35.0", {"fake-scale-down-time": engine_s}) as cluster:
            shm = vllm.Shm(cluster["n0"])
            shm.ours.update(*map(vllm.paths_mapped, cluster.list_processes(fault_tolerance.ALL)))
            assert shm.ours
            times = [_time_loss(cluster, *loss) for loss in LOSSES]
            left = shm.left()
        lab.leftovers.append(left | shm.left())
        samples += [took_s - engine_s for took_s in times]
        notes.append(f"{max(times):.1f} s in all if scale_down takes {engine_s:g} s")
    yield Row(SCALE_DOWN, tuple(samples), note=f"fake vLLM, through the router: {', '.join(notes)}")


def _time_loss(cluster: TolerantCluster, rank: int, process: str, remaining: tuple[int, ...]) -> float:
    running, urls = cluster.start_request(remaining[-1]), [cluster.urls[other] for other in remaining]
    began = time.monotonic()
    cluster.kill_process(rank, process)
    assert running.result()["choices"][0]["finish_reason"] == "abort"
    cluster.wait("answers", lambda: all(is_answering(url, "demo") for url in (*urls, cluster.router)))
    took_s = time.monotonic() - began
    cluster.wait_serving(1, remaining)
    return took_s
