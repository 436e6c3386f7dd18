"""Two nodes whose ranks share a cache, and the proof that they do."""

from __future__ import annotations

import json
import time

from tests.support.cluster import RunningCluster
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, RARE_TESTS, ClusterFile, cluster_file
from tests.support.node import RunningNode
from tests.support.rank_client import ask, url
from tests.support.vllm import read_external_hits

CLIENT = {"argv": ["sleep", "3600"], "nodes": ["n1"], "env": {"DS_WORKER_ADDR": "<address>:18481"}}
OTHER = {"argv": ["sleep", "3600"], "nodes": ["n1"]}


def build_two_nodes() -> ClusterFile:
    """Their etcd has no certificates. One service of n1 is a client of the cache."""
    keys = {"checks": RARE_TESTS, "services": {"client": CLIENT, "other": OTHER}, "restarts.max_delay": "1s"}
    return cluster_file(2, cache=True).changed(keys | DEFAULT_WORKER_TIMES)


def list_key_problems(node: RunningNode) -> list[str]:
    return [json.dumps(problem) for problem in node.status().get("problems", ()) if problem["kind"] == "cache-keys"]


def wait_for_hit(waiter: RunningNode, writer: str, reader: str) -> None:
    """Wait until the rank at the second URL loads a prompt that the first one has computed."""

    def is_hit() -> bool:
        prompt = " ".join(f"{time.time_ns()}-{i}" for i in range(100))
        before = read_external_hits(reader)
        for rank in (writer, reader):
            ask(rank, 60, prompt=prompt)
        return read_external_hits(reader) > before

    waiter.wait("a hit", is_hit, 90)


def wait_for_shared_cache(nodes: RunningCluster) -> None:
    nodes.wait_ready()
    wait_for_hit(nodes["n1"], url(nodes["n0"], "rank/serve/0"), url(nodes["n1"], "rank/serve/1"))
