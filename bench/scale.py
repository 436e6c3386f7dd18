"""`make bench ONLY=scale`: what a reconcile costs the daemon of a relay's node, in a cluster of hundreds of nodes.

The node n0 is real, with etcd, the relay and one replica. This program plays all other nodes: it writes copies of
n0's values into etcd, and passes the requests for their ranks on to n0's. Each other replica has two nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import re
import resource
import sys
import time
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

import psutil

from tests.support.cluster_file import ClusterFile, cluster_file, fake_group, free_everywhere
from tests.support.node import RunningNode, manage
from tests.support.waiting import until
from yrnode.config.load import load_cluster
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.group import GroupRecord, PhaseReport
from yrnode.model.incident import NodeFaults, NodeTime, Problem, RankFault
from yrnode.store import codec
from yrnode.store.connect import connect
from yrnode.store.etcd import Store
from yrnode.store.keys import ClusterKeys

T = TypeVar("T")
MAX_RECONCILE_S = 0.05
SETTLE_S = 5
WINDOW_S = 20
OWN_GROUP = "g0"
READ_BYTES = 1 << 16


@dataclass(frozen=True)
class Sample:
    at: float
    cpu_s: float
    reconciles: float
    reconcile_s: float


def get_address(number: int) -> str:
    return f"127.1.{number // 250}.{number % 250 + 1}"


def list_replicas(nodes: int) -> dict[str, tuple[str, ...]]:
    """Return the nodes of each replica that this program plays."""
    return {f"g{at}": tuple(f"n{n}" for n in range(at, min(nodes, at + 2))) for at in range(1, nodes, 2)}


def build_file(nodes: int, first_port: int) -> ClusterFile:
    replicas = {OWN_GROUP: ("n0",), **list_replicas(nodes)}
    groups = {name: fake_group(dict.fromkeys(own, 1), first_port + 4) for name, own in replicas.items()}
    router = {"node": "n0", "port": first_port + 5, "kind": "relay", "groups": list(groups)}
    return cluster_file(nodes, at=get_address, first=first_port, groups=groups, router=router)


class OtherNodes:
    """Writes the values of the nodes without a daemon."""

    def __init__(self, store: Store, keys: ClusterKeys, nodes: int) -> None:
        self._store = store
        self._keys = keys
        self._replicas = list_replicas(nodes)

    async def _read(self, kind: type[T], key: str) -> T:
        found = await self._store.get(key)
        assert found is not None, key
        return codec.decode_as(kind, found.value)

    async def publish(self, *, hangs: bool) -> None:
        keys = self._keys
        record = await self._read(GroupRecord, keys.record(OWN_GROUP))
        report = await self._read(PhaseReport, keys.phase_report(OWN_GROUP, "n0"))
        registration = await self._read(NodeRegistration, keys.node("n0"))
        revisions = replace(registration.health.revisions, components={}, start_s={})
        for group, nodes in self._replicas.items():
            await self._store.put(keys.record(group), codec.encode(replace(record, nodes=nodes)))
            for rank, node in enumerate(nodes):
                health = replace(registration.health, routed_groups=None, revisions=revisions)
                if hangs:
                    cause = Cause(Reason.HUNG, "makes no progress", "", f"rank/{group}/{rank}", node)
                    problem = Problem(cause, NodeTime(node, time.time()), (group,))
                    health = replace(health, problems=(problem,), faults=NodeFaults((RankFault(group, cause),)))
                own = replace(registration, daemon_id=node, owner_id=node, health=health, published_at=time.time())
                await self._store.put(keys.node(node), codec.encode(own))
                await self._store.put(keys.phase_report(group, node), codec.encode(report))


async def play_rank(port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Pass a connection on to the real rank, unless it is only a probe of the port."""
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        if first := await reader.read(READ_BYTES):
            rank_reader, rank_writer = await asyncio.open_connection(get_address(0), port)
            rank_writer.write(first)
            await asyncio.gather(copy_bytes(reader, rank_writer), copy_bytes(rank_reader, writer))


async def copy_bytes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer):
        while data := await reader.read(READ_BYTES):
            writer.write(data)


def take_sample(node: RunningNode) -> Sample:
    assert node.process is not None
    metrics = node.get("/metrics")[1]
    count, total_s = (
        float(re.findall(rf"(?m)^yrnode_reconcile_duration_seconds_{name}\S* (\S+)$", metrics)[0])
        for name in ("count", "sum")
    )
    cpu = psutil.Process(node.process.pid).cpu_times()
    return Sample(time.monotonic(), cpu.user + cpu.system, count, total_s)


async def measure(node: RunningNode, stage: str, serving: int) -> bool:
    """Print the figures once the relay has that many ranks, and return whether they meet the target."""

    def count_serving() -> int:
        return sum(each["state"] == "in" for each in node.status()["router"]["backends"])

    await until(lambda: count_serving() == serving, 60)
    await asyncio.sleep(SETTLE_S)
    before = take_sample(node)
    await asyncio.sleep(WINDOW_S)
    after = take_sample(node)
    reconcile_s = (after.reconcile_s - before.reconcile_s) / (after.reconciles - before.reconciles)
    share = (after.cpu_s - before.cpu_s) / (after.at - before.at)
    state = node.status()["service"]["state"]
    print(f"| {stage} | {state} | {serving} | {1000 * reconcile_s:.0f} | {100 * share:.0f} |", flush=True)
    return reconcile_s <= MAX_RECONCILE_S


async def run(nodes: int) -> bool:
    first_port = free_everywhere(1, 6)
    addresses = [get_address(number) for number in range(1, nodes)]
    ranks = await asyncio.start_server(partial(play_rank, first_port + 4), addresses, first_port + 4)
    with manage(RunningNode(build_file(nodes, first_port), "n0")) as node:
        node.wait("its replica", lambda: node.component(f"rank/{OWN_GROUP}/0").get("state") == "ready", 120)
        cluster = load_cluster(node.config)
        store = connect(cluster)
        others = OtherNodes(store, ClusterKeys(cluster.cluster), nodes)
        print("| other replicas | cluster | ranks in the relay | ms for a reconcile | % of a core |")
        print("|---|---|---|---|---|")
        await asyncio.sleep(SETTLE_S)
        await others.publish(hangs=False)
        results = [await measure(node, "healthy", nodes)]
        await others.publish(hangs=True)
        results.append(await measure(node, "hung", 1))
        await store.close()
        ranks.close()
        return all(results) and not node.find_events("lease-expired")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=512)
    nodes = parser.parse_args().nodes
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    is_met = asyncio.run(run(nodes))
    print(f"\nat most {1000 * MAX_RECONCILE_S:g} ms, and no expired lease: {'met' if is_met else 'MISSED'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
