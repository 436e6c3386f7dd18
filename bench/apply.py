"""Measure the whole command `yrnode apply --yes` for one changed flag, until every node has accepted it."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Set
from pathlib import Path

from bench.groups import PROCESSES, ROOT
from bench.proc import cpu_s
from bench.result import Row, percentile
from bench.store import deployed_etcd
from tests.support.cluster import cluster
from tests.support.cluster_file import REMOVED, ClusterFile, cluster_file, free_everywhere
from tests.support.node import RunningNode
from tests.support.revisions import get_target

NAMES_8, NAMES_256 = ("apply",), ("apply-256",)
RUNS = 5
START_S = 300.0
PAUSE_S = 8.0
"""After a revision, the nodes check its flags and collect facts about themselves."""
FLAG = "max-num-seqs"


def measure_8(wanted: Set[str]) -> Iterator[Row]:
    with cluster(cluster_file(8, args={FLAG: 1}), 8) as nodes:
        nodes.wait_ready(START_S)
        yield _measure_applies("apply", nodes["n0"], 8, "8 daemons on this host's cores, each with a fake vLLM")


def measure_256(wanted: Set[str], count: int = 256) -> Iterator[Row]:
    """Node n0 is a daemon without a rank. Each agent has one."""
    file = cluster_file(
        count + 1, args={FLAG: 1}, at=lambda i: f"127.0.{i // 200}.{i % 200 + 2}", first=free_everywhere(1, 5)
    )
    file = file.changed({"cluster": "agents", "groups.serve.ranks.n0": REMOVED})
    with contextlib.ExitStack() as stack:
        url = stack.enter_context(deployed_etcd()).url
        # In memory, because real nodes do not share a disk.
        where = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="yrb-", dir="/dev/shm")))
        node = RunningNode(file.changed({"etcd": {"external": [url]}}), "n0", where)
        stack.callback(node.close)
        node.start()
        for first in range(1, PROCESSES + 1):
            names = (f"n{i}" for i in range(first, count + 1, PROCESSES))
            argv = (sys.executable, "-m", "bench.apply_agents", url, str(node.config), *names)
            stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=ROOT, start_new_session=True)).kill)

        def is_ready() -> bool:
            time.sleep(1.0)
            return get_target(node, "serve").get("good") == 1

        node.wait("ready agents", is_ready, START_S)
        note = (
            f"1 daemon and {count} agents in {PROCESSES} processes, with state_dir in memory; those of a process "
            "parse, compare and lay out the file and decode each key once for all, and do not check their host"
        )
        yield _measure_applies("apply-256", node, count + 1, note)


def _measure_applies(name: str, node: RunningNode, count: int, note: str) -> Row:
    assert node.process is not None
    # Not the file that these nodes share: an operator edits that of one node.
    samples, used, new = [], [], node.dir / "new.yaml"
    file = ClusterFile.parse(node.config.read_text())
    for run in range(1, RUNS + 1):
        time.sleep(PAUSE_S)
        new.write_text(str(file.changed({f"groups.serve.args.{FLAG}": run + 1})))
        started_at, before_s = time.monotonic(), cpu_s(node.process.pid)
        result = node.cli("apply", str(new), "--yes", timeout=START_S)
        samples.append(time.monotonic() - started_at)
        used.append(cpu_s(node.process.pid) - before_s)
        if not (accepted := re.search(rf"accepted by (\d+) of {count} nodes", result.stdout)):
            raise RuntimeError(result.stdout + result.stderr)
        if int(accepted[1]) < count:
            note += f"; run {run} counts with the command's time limit, at which {accepted[1]} nodes had accepted"
    return Row(name, tuple(samples), note=f"{note}; the applying daemon uses {percentile(used, 0.5):.2f} s of CPU")
