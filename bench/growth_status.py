"""Measure the status of a large simulated cluster with the real API and command, and the writes of a real daemon."""

from __future__ import annotations

import asyncio
import compileall
import re
import resource
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import median

from bench.growth_clusters import GROUP, ME, NOW, make
from tests.api.api_thread import served
from tests.support.node import RunningNode, cluster_text, yrnode
from yrnode.config.load import load_cluster
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys

REPETITIONS = 5


def measure_status(stage: str, nodes: int) -> dict[str, tuple[float, float]]:
    """Return the CPU seconds of client and server together, and the elapsed seconds, by kind of client."""
    # As in an installed package.
    compileall.compile_dir(Path(__file__).parent.parent / "yrnode", quiet=1)
    others = "".join(f", n{i}: {{address: 127.1.{i // 250}.{i % 250 + 1}}}" for i in range(1, nodes))
    text = cluster_text(ranks=8).replace("{address: 127.0.0.1}", "{address: 127.0.0.1}" + others)
    text = text.replace("n0: 8", ", ".join(f"n{i}: 8" for i in range(nodes)))
    text = re.sub(r"    port: \d+", "    port: 8100", text)
    node = RunningNode(text, ME)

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
            node.config.write_text(text.replace(node.api, f"127.0.0.1:{api.port}"))
            node.api = f"127.0.0.1:{api.port}"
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
    with yrnode(cluster_text()) as node:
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
