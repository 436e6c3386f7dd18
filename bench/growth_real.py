"""Measure the costs of real processes, and of real nodes that share a real etcd."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from bench.groups import PROCESSES, Hosts, hosts
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import ComponentSpec
from yrnode.node.background import start_critical_task
from yrnode.process.exit import ProcessExit
from yrnode.process.instance import Instance
from yrnode.process.launch import InstanceOwner, launch_instance
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys
from yrnode.store.watch import Watch

KILLS = 20
_OPEN = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def repeated(work: Callable[[], object], seconds: float = 0.3) -> float:
    """CPU seconds of one call: the minimum of at least three calls."""
    work()
    took, until = [], time.monotonic() + seconds
    while len(took) < 3 or time.monotonic() < until:
        began = time.thread_time()
        work()
        took.append(time.thread_time() - began)
    return min(took)


async def _until(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(0.005)
    return True


async def processes(count: int) -> dict[str, float]:
    """Start and monitor real children. Return the CPU seconds of a start, of listing the processes of one child and
    of one idle second, and the seconds until an exit is detected."""
    died: dict[str, float] = {}
    found: list[Instance] = []
    with tempfile.TemporaryDirectory(prefix="yrg-", dir="/tmp") as where:
        home = Path(where)
        owner = InstanceOwner("growth/n0", home, home)

        def ended(name: str) -> Callable[[ProcessExit], None]:
            return lambda how: died.setdefault(name, time.monotonic())

        try:
            began = time.thread_time()
            for i in range(count):
                name = f"c{i}"
                env = {"PATH": os.defpath}
                spec = ComponentSpec(name, "x", Tier.CACHE, ("sleep", "600"), env, home / name, home / f"{name}.log")
                instance, process = launch_instance(spec, 1, owner, ended(name), {})
                instance.watch_launched(process)
                found.append(instance)
            starts = (time.thread_time() - began) / count
            await asyncio.sleep(0.5)
            idle = time.process_time()
            await asyncio.sleep(2.0)
            idle = (time.process_time() - idle) / 2.0
            look = repeated(found[0].list_processes)
            seen = []
            for one in random.sample(found, min(KILLS, count)):
                name = one.spec.name
                began = time.monotonic()
                os.kill(one.pid or 0, signal.SIGKILL)
                if not await _until(lambda name=name: name in died, 10.0):
                    raise RuntimeError(f"the exit of {name} was not detected within 10 s")
                seen.append(died[name] - began)
        finally:
            for one in found:
                if one.spec.name not in died and one.pid:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(one.pid, signal.SIGKILL)
            await _until(lambda: len(died) == len(found), 10.0)
    return {"start_cpu": starts, "idle_cpu_share": idle, "look_cpu": look, "death_seen": median(seen)}


def cluster(nodes: int, quiet_s: float, limit_s: float) -> dict[str, Any] | None:
    """Run real nodes with a real etcd. Return their requests and writes while they are idle, and the duration of one
    restart. None if they were not idle, or not ready again, within `limit_s`."""
    began = time.monotonic()
    until = began + limit_s
    try:
        # Not more processes than CPUs.
        with hosts(nodes, PROCESSES, probes=True, start_s=limit_s) as found:
            ready_s = time.monotonic() - began
            # Until the updates of the start are processed.
            if not found.wait_until_idle(until - time.monotonic()):
                return None
            quiet = asyncio.run(_quiet(found, quiet_s))
            return {"ready_s": ready_s, **quiet, **_restart(found, until, quiet["node_cpu"])}
    except TimeoutError:
        return None


async def _quiet(found: Hosts, seconds: float) -> dict[str, Any]:
    """The requests and writes of idle nodes. `other_writes`: by key, without the nodes' own keys."""
    keys = ClusterKeys("agents")
    writes: Counter[str] = Counter()
    store = Store(HttpTransport((found.url,)))
    watch = Watch(store, keys.root)
    watch.start(start_critical_task)
    first = asyncio.Event()

    async def note() -> None:
        async for batch in watch:
            if first.is_set():
                writes.update(e.key for e in batch)
            first.set()

    reading = asyncio.create_task(note())
    await first.wait()
    before, cpu, began = await _ask(found.url), found.cpu_s(), time.monotonic()
    await asyncio.sleep(seconds)
    after, cpu, lasted = await _ask(found.url), found.cpu_s() - cpu, time.monotonic() - began
    reading.cancel()
    await asyncio.gather(reading, return_exceptions=True)
    await watch.close()
    await store.close()
    rose = {name: after[name] - before.get(name, 0.0) for name in after}
    per = len(found.names) * lasted
    requests = {k.partition(" ")[2]: v for k, v in rose.items() if k.startswith("grpc ")}
    return {
        "puts": rose["etcd_mvcc_put_total"],
        "puts_per_s": rose["etcd_mvcc_put_total"] / lasted,
        "other_writes": {k: n for k, n in writes.items() if not k.startswith(keys.nodes)},
        "requests_per_node_s": sum(requests.values()) / per,
        "by_method": {k: round(v / per, 3) for k, v in sorted(requests.items()) if v},
        "etcd_cpu_per_node": rose["process_cpu_seconds_total"] / per,
        "etcd_bytes": after["process_resident_memory_bytes"],
        "node_cpu": cpu / per,
    }


async def _ask(url: str) -> dict[str, float]:
    text = await asyncio.to_thread(lambda: _OPEN(f"{url}/metrics", timeout=20).read().decode())
    found: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for s in family.samples:
            if s.name == "grpc_server_msg_received_total":
                found[f"grpc {s.labels['grpc_method']}"] = s.value
            elif not s.labels:
                found[s.name] = s.value
    return found


def _restart(found: Hosts, until: float, idle: float) -> dict[str, float]:
    """Measure a restart of the group, until the last node has stopped, and until all nodes have processed all
    updates. `idle`: the CPU usage of an idle node, which is subtracted. TimeoutError if it does not finish in
    time."""
    n = found.states["n0"][0] + 1
    cpu = found.cpu_s()
    began = found.restart_group(found.names[-1])
    found.wait(f"generation {n}", lambda: found.ready(n), until - time.monotonic())
    took = time.monotonic() - began
    last = max(found.at["stop"].values()) - began
    if not found.wait_until_idle(until - time.monotonic()):
        raise TimeoutError("updates are still processed")
    rested = time.monotonic() - began
    return {
        "restart_s": took,
        "last_stop_s": last,
        "restart_node_cpu": (found.cpu_s() - cpu) / len(found.names) - idle * rested,
    }
