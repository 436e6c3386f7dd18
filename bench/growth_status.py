"""Measure the status of a large simulated cluster with the real API and command, and the writes of a real daemon."""

from __future__ import annotations

import asyncio
import compileall
import resource
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import median

from bench.growth_clusters import GROUP, ME, NOW, make
from tests.api.api_thread import served
from tests.support.cluster_file import name_nodes, node_file
from tests.support.node import RunningNode, yrnode
from yrnode.config.load import load_cluster
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys

REPETITIONS = 5


def measure_status(stage: str, nodes: int) -> dict[str, tuple[float, float]]:
    """Return the CPU seconds of client and server together, and the elapsed seconds, by kind of client."""
    # As in an installed package.
    compileall.compile_dir(Path(__file__).parent.parent / "yrnode", quiet=1)
    others = {f"nodes.n{i}.address": f"127.1.{i // 250}.{i % 250 + 1}" for i in range(1, nodes)}
    ranks = dict.fromkeys(name_nodes(nodes), 8)
    file = node_file(cache=True).changed({**others, "groups.serve.ranks": ranks, "groups.serve.port": 8100})
    node = RunningNode(file, ME)

    def run_request() -> None:
        if (code := node.get("/status")[0]) != 200:
            raise RuntimeError(f"GET /status: HTTP {code}")

    def run_command() -> None:
        if GROUP not in (done := node.cli("status", timeout=120)).stdout:
            raise RuntimeError(f"yrnode status: {done.stderr or done.stdout}")

    try:
        with served(node.dir) as api:
            api.node.state = make(stage, ranks=8, nodes=nodes).create_snapshot(NOW)
            api.node.identity = replace(api.node.identity, cluster=load_cluster(str(node.config)).cluster)
            node.api = f"127.0.0.1:{api.port}"
            node.config.write_text(str(file.changed({"api.listen": node.api})))
            return {"GET /status": _measure(run_request), "yrnode status": _measure(run_command)}
    finally:
        node.close()


def _read_cpu_time() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _measure(work: Callable[[], None]) -> tuple[float, float]:
    cpu, elapsed = [], []
    for _ in range(REPETITIONS):
        cpu_before, began = _read_cpu_time(), time.monotonic()
        work()
        cpu.append(_read_cpu_time() - cpu_before)
        elapsed.append(time.monotonic() - began)
    return median(cpu), median(elapsed)


def list_idle_writes(seconds: float) -> list[str]:
    """Return the keys that a serving daemon writes while its status is read. A single node republishes no key."""
    with yrnode(node_file(cache=True)) as node:
        node.wait_ready(180)
        # The last phase and the facts of the node follow its readiness.
        time.sleep(seconds)
        before = asyncio.run(_read_revisions(node))
        for _ in range(round(seconds)):
            node.status()
            time.sleep(1)
        return [key for key, _ in asyncio.run(_read_revisions(node)) - before]


async def _read_revisions(node: RunningNode) -> set[tuple[str, int]]:
    cluster = load_cluster(str(node.config))
    store = Store(HttpTransport((f"http://127.0.0.1:{cluster.etcd.client_port}",)))
    try:
        found = (await store.list(ClusterKeys(cluster.cluster).root)).items
    finally:
        await store.close()
    if not found:
        raise RuntimeError("etcd has no key of the cluster")
    return {(kv.key, kv.mod_revision) for kv in found}
